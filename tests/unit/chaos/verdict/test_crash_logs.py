"""Which log lines report a crash."""

import pytest

from chaos.verdict.crash_logs import check_pattern, matches, reported_signal


@pytest.mark.parametrize(
    ("line", "number"),
    [
        ("LOG:  server process (PID 7) was terminated by signal 6: Aborted", 6),
        ("[ERROR] Worker (pid:7) was sent SIGSEGV!", 11),
        ("exited: db (terminated by SIGBUS (core dumped); not expected)", 7),
        ("child pid 7 exit signal Segmentation fault (11)", 11),
        ("run.sh: line 3:    12 Aborted                 db", 6),
        ("Segmentation fault", 11),
        ("Aborted", 0),
        ("Aborted connection 7 to db", 0),
        ("installed a handler for signal 11 (SIGSEGV)", 0),
        ("worker process 7 exited on signal 15", 0),
        ("worker process 7 exited on signal 64", 0),
    ],
)
def test_only_a_death_by_a_crash_signal_is_recognised(line, number):
    assert reported_signal(line) == number


@pytest.mark.parametrize("pattern", ["", " * ", "a\nb", "a|b", "a.*b", r"\d", "^a", "a$", "[0-9]", "(?i)a", "(a+)+b"])
def test_pattern_that_would_not_do_what_its_author_meant_is_refused(pattern):
    with pytest.raises(ValueError, match="crash pattern"):
        check_pattern(pattern)


def test_pattern_is_literal_except_for_stars():
    check_pattern("[alert] * (core dumped)")
    assert matches("[alert] * (core dumped)", "12:00 [alert] 7 died (core dumped).")
    assert not matches("a*" * 99 + "b", "a" * 16_000)
