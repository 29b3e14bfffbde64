"""The committed pages in docs/reference must match the definitions that they are generated from."""

import msgspec
import pytest

from tools import generate_reference


@pytest.mark.parametrize("page", generate_reference.PAGES)
def test_reference_page_is_up_to_date(page):
    committed = (generate_reference.REFERENCE / page).read_text(encoding="utf-8")
    assert committed == generate_reference.render(page), f"docs/reference/{page} is stale: run `make reference`"


def test_new_checker_makes_the_reference_stale(monkeypatch):
    before = generate_reference.render("checkers.md")
    monkeypatch.setitem(generate_reference.CHECKERS, "new-checker", generate_reference.CHECKERS["capacity"])
    assert generate_reference.render("checkers.md") != before


def test_job_field_without_a_description_is_rejected():
    undocumented = msgspec.inspect.type_info(msgspec.defstruct("Spec", [("colour", str)]))
    with pytest.raises(AssertionError, match="colour needs a docstring"):
        list(generate_reference.job_sections(undocumented, "", {}))
