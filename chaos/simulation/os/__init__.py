"""The simulated operating system: kernel, system calls, programs, disks and threads."""
