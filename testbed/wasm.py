"""Small WebAssembly modules in the text format, for tests and benchmarks."""

from __future__ import annotations

LOOP = "(loop (br 0))"
GROW = """(loop (if (i32.lt_s (memory.grow (i32.const 16)) (i32.const 0)) (then unreachable))
  (memory.fill (i32.shl (i32.sub (memory.size) (i32.const 16)) (i32.const 16)) (i32.const 1) (i32.const 0x100000))
  (br 0))"""
"""Allocate and touch memory without end, and trap if that is refused."""
PRINT_ARGUMENTS = """(drop (call $args_sizes_get (i32.const 16) (i32.const 20)))
  (drop (call $args_get (i32.const 8192) (i32.const 16384)))
  (call $write (i32.const 1) (i32.const 16384) (i32.load (i32.const 20)))"""
PRINT_ENVIRONMENT = PRINT_ARGUMENTS.replace("args", "environ")
"""Each entry ends with a NUL."""
COPY_INPUT = "(call $copy (i32.const 0))"
_IMPORTS = {
    "fd_write": 4, "fd_read": 4, "poll_oneoff": 4, "args_get": 2, "args_sizes_get": 2, "environ_get": 2,
    "environ_sizes_get": 2,
}  # fmt: skip
_HTTP_IMPORTS = {"req": 10, "header_get": 6, "headers_get_all": 4, "body_read": 4, "close": 1}
_HELPERS = """
  (import "wasi_snapshot_preview1" "proc_exit" (func $exit (param i32)))
  (import "wasi_snapshot_preview1" "path_open" (func $open (param i32 i32 i32 i32 i32 i64 i64 i32 i32) (result i32)))
  (memory (export "memory") 2)
  (func $write (param $fd i32) (param $at i32) (param $length i32)
    (loop
      (i32.store (i32.const 0) (local.get $at)) (i32.store (i32.const 4) (local.get $length))
      (if (call $fd_write (local.get $fd) (i32.const 0) (i32.const 1) (i32.const 8)) (then unreachable))
      (local.set $at (i32.add (local.get $at) (i32.load (i32.const 8))))
      (br_if 0 (local.tee $length (i32.sub (local.get $length) (i32.load (i32.const 8)))))))
  (func $copy (param $fd i32)
    (loop
      (i32.store (i32.const 0) (i32.const 16384)) (i32.store (i32.const 4) (i32.const 4096))
      (if (call $fd_read (local.get $fd) (i32.const 0) (i32.const 1) (i32.const 8)) (then unreachable))
      (if (i32.load (i32.const 8))
        (then (call $write (i32.const 1) (i32.const 16384) (i32.load (i32.const 8))) (br 1)))))"""


def module(*steps: str, more: str = "") -> str:
    """Return a WASI command that runs `steps`. `more` has further definitions."""
    modules = {"wasi_snapshot_preview1": _IMPORTS}
    if any(f"(call ${name} " in text for name in _HTTP_IMPORTS for text in (*steps, more)):
        modules["wasi_experimental_http"] = _HTTP_IMPORTS
    imports = "".join(
        f'(import "{module}" "{name}" (func ${name} (param{" i32" * count}) (result i32)))'
        for module, calls in modules.items()
        for name, count in calls.items()
    )
    return f'(module {imports} {_HELPERS} {more} (func (export "_start") {" ".join(steps)}))'


def _store(text: str) -> str:
    data = text.encode()
    words = (int.from_bytes(data[at : at + 8], "little") for at in range(0, len(data), 8))
    return "".join(f"(i64.store (i32.const {1024 + 8 * n}) (i64.const {word}))" for n, word in enumerate(words))


def write(text: str, fd: int = 1) -> str:
    """Return a step that writes `text`."""
    return f"{_store(text)} (call $write (i32.const {fd}) (i32.const 1024) (i32.const {len(text.encode())}))"


def expect(code: int, name: str, *arguments: int, text: str = "") -> str:
    """Return a step that puts `text` at address 1024, makes a call, and traps unless it returns `code`."""
    call = f"(call ${name} {' '.join(f'(i32.const {argument})' for argument in arguments)})"
    return f"{_store(text)} (if (i32.ne {call} (i32.const {code})) (then unreachable))"


def request(url: str, code: int = 0, body_bytes: int = 0, status_at: int = 32) -> str:
    """Return a step that sends a PUT request, and traps unless the result is `code`."""
    return expect(code, "req", 1027, len(url), 1024, 3, 0, 0, 0, body_bytes, status_at, 36, text=f"PUT{url}")


def exit_with(status: int) -> str:
    """Return a step that exits."""
    return f"(call $exit (i32.const {status}))"


def sleep(seconds: float) -> str:
    """Return a step that sleeps."""
    return (
        f"(i64.store (i32.const 280) (i64.const {int(seconds * 1e9)}))"
        "(drop (call $poll_oneoff (i32.const 256) (i32.const 320) (i32.const 1) (i32.const 8)))"
    )


def print_file(directory: int, path: str) -> str:
    """Return a step that prints a file of a preopened directory, or exits with 9 if it cannot be opened."""
    arguments = f"(i32.const {directory}) (i32.const 1) (i32.const 1024) (i32.const {len(path)}) (i32.const 0)"
    return (
        f"{_store(path)} (if (call $open {arguments} (i64.const 2) (i64.const 0) (i32.const 0) (i32.const 12))"
        f" (then {exit_with(9)})) (call $copy (i32.load (i32.const 12)))"
    )
