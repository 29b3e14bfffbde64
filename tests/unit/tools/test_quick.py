"""`make quick` in a small repository."""

from __future__ import annotations

from pathlib import Path

import pytest

from tools import quick

FILES = {
    "pyproject.toml": "[tool.mypy]\npackages = []\n",
    "conftest.py": 'def pytest_addoption(parser):\n    parser.addoption("--stage")\n',
    "shop/cart/total.py": "TOTAL = 1\n",
    "tests/unit/test_guides.py": "",
    "tests/unit/shop/cart/test_total.py": "from shop.cart.total import TOTAL\ndef test_total():\n    assert TOTAL == 1",
    "tests/unit/shop/bill/test_bill.py": "from shop.cart import total\n",
    "tests/unit/shop/bill/test_tax.py": "from tests.support.rates import RATE\n",
    "tests/simulation/shop/cart/test_carts.py": "",
    "tests/e2e/test_shop.py": "from tests.support.rates import RATE\n",
    "tests/e2e/test_checkout.py": "import shop.cart.total\ndef test_checkout():\n    assert shop.cart.total.TOTAL",
    "tests/integration/shop/bill/test_printer.py": "",
    "tests/integration/shop/test_database.py": "",
}
AREAS = {"shop": "e2e/test_shop", "shop/cart": "e2e/test_check*"}
REPOSITORY = Path(__file__).parents[3]


@pytest.fixture(autouse=True)
def repository(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    for name, text in FILES.items():
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_text(text)


@pytest.mark.parametrize(
    ("changed", "expected"),
    [
        ("shop/cart/total.py", "bill carts total"),
        ("shop/cart/assets/page.js", "carts total"),
        ("shop/errors.py", "bill tax total"),
        ("shop/DESIGN.md", "guides"),
        ("tests/support/rates.py", "tax"),
        ("tests/unit/shop/bill/test_tax.py", "tax"),
        ("tests/unit/shop/test_deleted.py", ""),
        ("tests/e2e/test_shop.py", ""),
    ],
)
def test_closest_tests_are_selected(changed: str, expected: str) -> None:
    assert sorted(test.stem.removeprefix("test_") for test in quick.closest_tests(Path(changed))) == expected.split()


@pytest.mark.parametrize(
    ("changed", "expected"),
    [
        ("shop/cart/total.py", "checkout"),
        ("shop/cart/assets/page.js", "checkout"),
        ("shop/bill/tax.py", "printer shop"),
        ("shop/errors.py", "shop"),
        ("shop/DESIGN.md", ""),
        ("tools/build.py", ""),
        ("tests/support/rates.py", "shop"),
        ("tests/unit/shop/bill/test_tax.py", ""),
        ("tests/e2e/test_shop.py", "shop"),
        ("tests/e2e/test_deleted.py", ""),
    ],
)
def test_system_tests_of_the_changed_area_are_selected(changed: str, expected: str, monkeypatch) -> None:
    monkeypatch.setattr(quick, "AREAS", AREAS)
    selected = quick.closest_system_tests(Path(changed))
    assert sorted(test.stem.removeprefix("test_") for test in selected) == expected.split()


def test_every_area_and_its_tests_exist() -> None:
    assert [area for area in quick.AREAS if not (REPOSITORY / area).exists()] == []
    patterns = " ".join(quick.AREAS.values()).split()
    assert [pattern for pattern in patterns if not any(REPOSITORY.glob(f"tests/{pattern}.py"))] == []


def test_failing_system_test_fails_the_check(monkeypatch, capfd) -> None:
    monkeypatch.setenv("PYTEST_XDIST_AUTO_NUM_WORKERS", "0")
    monkeypatch.setattr(quick, "AREAS", AREAS)
    monkeypatch.setattr(quick, "changed_files", lambda base: [Path("shop/cart/total.txt")])
    monkeypatch.setattr(quick, "closest_tests", lambda file: set())
    Path("shop/cart/total.py").write_text("TOTAL = 0\n")
    assert quick.main("HEAD") == 1
    assert "FAILED tests/e2e/test_checkout.py" in capfd.readouterr().out


@pytest.mark.parametrize(("source", "output"), [("import os\n", "F401"), ("TOTAL = 2\n", "1 failed")])
def test_lint_error_or_failing_test_fails_the_check(source: str, output: str, monkeypatch, capfd) -> None:
    monkeypatch.setenv("PYTEST_XDIST_AUTO_NUM_WORKERS", "0")
    monkeypatch.setattr(quick, "changed_files", lambda base: [Path("shop/cart/total.py")])
    Path("shop/cart/total.py").write_text(source)
    assert quick.main("HEAD") == 1
    assert output in capfd.readouterr().out
