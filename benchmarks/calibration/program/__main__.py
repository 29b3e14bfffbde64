"""Run one member: ``python3 -m scripts MODULE CLASS MODEL``."""

import importlib
import socket
import sys

if __name__ == "__main__":
    module_name, class_name, model = sys.argv[1:]
    store_class = getattr(importlib.import_module(f".{module_name}", __package__), class_name)
    index = int(socket.gethostname().rpartition("-")[2])
    store_class(index, model).run()
