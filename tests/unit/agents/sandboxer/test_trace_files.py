"""Rotation of the sandboxer's trace."""

from agents.sandboxer.trace import FILES_MAX, TraceFiles


def test_only_the_newest_files_are_kept(tmp_path):
    files = TraceFiles(str(tmp_path / "a1-00000000"), roll_bytes=8)
    for number in range(101):
        files.write(b"%03d\n" % number)
    kept = sorted(int(line) for path in tmp_path.iterdir() for line in path.read_text().split())
    assert len(list(tmp_path.iterdir())) == FILES_MAX
    assert kept == list(range(70, 101))
