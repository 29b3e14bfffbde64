"""Each model's part in a run: its settings, its operations and its ending."""

from typing import Final

from chaos.system.generators.base import Generator
from chaos.system.generators.custom import CustomGenerator
from chaos.system.generators.list_append import ListAppendGenerator
from chaos.system.generators.locks import LockGenerator
from chaos.system.generators.logs import LogGenerator
from chaos.system.generators.queues import QueueGenerator
from chaos.system.generators.registers import RegisterGenerator
from chaos.system.generators.sets import SetGenerator

GENERATORS: Final[dict[str, type[Generator]]] = {
    "register": RegisterGenerator,
    "set": SetGenerator,
    "log": LogGenerator,
    "queue": QueueGenerator,
    "lock": LockGenerator,
    "list-append": ListAppendGenerator,
    "custom": CustomGenerator,
}
