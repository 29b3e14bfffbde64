# A function that fetches the URL in the request body, if its host is listed. See docs/guides/functions.md.
name: fetch
runtimeClassName: wasm
function:
  timeoutSeconds: 5
  allowed_hosts: [example.com]
ports: [{containerPort: 8081}]  # without root, hello.yaml has the host's port 8080
command:
  - |
    (module
      (import "wasi_snapshot_preview1" "fd_read" (func $read (param i32 i32 i32 i32) (result i32)))
      (import "wasi_snapshot_preview1" "fd_write" (func $write (param i32 i32 i32 i32) (result i32)))
      (import "wasi_experimental_http" "req" (func $req (param i32 i32 i32 i32 i32 i32 i32 i32 i32 i32) (result i32)))
      (import "wasi_experimental_http" "body_read" (func $body_read (param i32 i32 i32 i32) (result i32)))
      (memory (export "memory") 1)
      ;; Address 0 has a buffer's address and length, 8 a byte count, 12 the status and 16 the response's handle.
      (data (i32.const 100) "GET")
      (data (i32.const 200) "Status: ???\n\n")
      (data (i32.const 300) "Status: 400\n\nerror ??\n")

      (func $print (param $at i32) (param $length i32)
        (i32.store (i32.const 0) (local.get $at))
        (i32.store (i32.const 4) (local.get $length))
        (drop (call $write (i32.const 1) (i32.const 0) (i32.const 1) (i32.const 8))))

      ;; Replace the question marks that end at $at with a number.
      (func $format (param $at i32) (param $number i32)
        (loop $digit
          (i32.store8 (local.get $at) (i32.add (i32.const 48) (i32.rem_u (local.get $number) (i32.const 10))))
          (local.set $number (i32.div_u (local.get $number) (i32.const 10)))
          (local.set $at (i32.sub (local.get $at) (i32.const 1)))
          (br_if $digit (i32.eq (i32.load8_u (local.get $at)) (i32.const 63)))))

      (func (export "_start") (local $error i32)
        (i32.store (i32.const 0) (i32.const 1024))
        (i32.store (i32.const 4) (i32.const 4096))
        (drop (call $read (i32.const 0) (i32.const 0) (i32.const 1) (i32.const 8)))
        (local.set $error (call $req
          (i32.const 1024) (i32.load (i32.const 8))  ;; URL
          (i32.const 100) (i32.const 3)              ;; method
          (i32.const 0) (i32.const 0)                ;; headers, as lines of name:value
          (i32.const 0) (i32.const 0)                ;; body
          (i32.const 12) (i32.const 16)))
        (if (local.get $error) (then
          (call $format (i32.const 320) (local.get $error))
          (call $print (i32.const 300) (i32.const 22))
          (return)))
        (call $format (i32.const 210) (i32.load16_u (i32.const 12)))
        (call $print (i32.const 200) (i32.const 13))
        (loop $next
          (drop (call $body_read (i32.load (i32.const 16)) (i32.const 1024) (i32.const 4096) (i32.const 8)))
          (if (i32.load (i32.const 8)) (then
            (call $print (i32.const 1024) (i32.load (i32.const 8)))
            (br $next))))))
