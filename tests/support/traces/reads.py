"""Find the reads of trace event fields in the source, and the kinds of event that can reach each read.

A read of an undeclared field raises, but only when it runs, and most of a checker runs only after a violation. This
module therefore follows events through the source: from `trace.kind(...)` and from the `on_KIND` methods of rules,
through variables, containers and calls, narrowed by each comparison of `event.k`. An event and a container of events
are the same here: a set of kinds. Where an event's origin is lost, as in a struct or a tuple, the set is empty.
"""

from __future__ import annotations

import ast
import inspect
from collections.abc import Iterable
from contextlib import suppress
from types import ModuleType

from chaos.trace import declared
from cluster.trace_events import KINDS

Kinds = frozenset[str]
Scope = dict[str, Kinds]
"""The kinds of each variable, by its source text, such as ``event`` or ``self._votes``."""

UNKNOWN: Kinds = frozenset()
READERS = {
    "get": declared.FIELDS,
    "has": declared.FIELDS,
    "number": declared.NUMBERS,
    "text": declared.TEXTS,
    "mapping": declared.MAPPINGS,
    "typed": declared.FIELDS,
    "sequence": declared.SEQUENCES,
    "rows": declared.SEQUENCES,
}
PASS_THROUGH = {
    "sorted",
    "reversed",
    "list",
    "tuple",
    "next",
    "min",
    "max",
    "pairwise",
    "iter",
    "filter",
    "groupby",
    "merge",
}
TAKE = {"get", "pop", "setdefault", "values", "items", "popleft"}
APPLIED = {"applied_streams", "applied_from_start"}
"""Functions that take a trace and kinds, like `Trace.kind`."""


def read_problems(modules: Iterable[ModuleType]) -> list[str]:
    """Return a description of each read in the modules that the declarations do not allow."""
    analysis = Analysis(modules)
    analysis.run()
    return sorted(analysis.problems)


class Analysis:
    """The analysis of a set of modules. A function is analysed once for each combination of kinds that it receives."""

    def __init__(self, modules: Iterable[ModuleType]) -> None:
        self.trees = {module: ast.parse(inspect.getsource(module)) for module in modules}
        self.problems: set[str] = set()
        self.functions = {
            (module.__name__, node.name): (module, node)
            for module, tree in self.trees.items()
            for node in tree.body
            if isinstance(node, ast.FunctionDef)
        }
        self.classes = [
            (node.name, module, _methods(node))
            for module, tree in self.trees.items()
            for node in tree.body
            if isinstance(node, ast.ClassDef)
        ]
        self._results: dict[object, Kinds] = {}

    def run(self) -> None:
        for module, tree in self.trees.items():
            Function(self, module).block(tree.body, {})

    def call(self, caller: Function, module: ModuleType, node: ast.FunctionDef, arguments: Scope) -> Kinds:
        """Analyse a function with these arguments, and return the kinds of its result."""
        key = (node, *arguments.items(), *caller.attributes.items())
        if key not in self._results:
            self._results[key] = UNKNOWN  # ends a recursion
            function = Function(self, module, caller.methods, caller.attributes)
            function.block(node.body, dict(arguments))
            self._results[key] = function.result
        return self._results[key]


class Function:
    """The analysis of one function body."""

    def __init__(
        self,
        analysis: Analysis,
        module: ModuleType,
        methods: dict[str, ast.FunctionDef] | None = None,
        attributes: Scope | None = None,
    ) -> None:
        self.analysis, self.module = analysis, module
        self.methods = methods or {}
        self.attributes = {} if attributes is None else attributes
        self.containers: Scope = {}
        self.result = UNKNOWN

    def block(self, statements: list[ast.stmt], scope: Scope) -> Scope | None:
        """Analyse statements. Return the scope after them, or None if they always jump away."""
        for statement in statements:
            after = self.statement(statement, scope)
            if after is None:
                return None
            scope = after
        return scope

    def statement(self, node: ast.AST, scope: Scope) -> Scope | None:
        match node:
            case ast.ClassDef():
                self.class_body(_methods(node))
            case ast.FunctionDef() | ast.AsyncFunctionDef():
                parameters = {parameter.arg: UNKNOWN for parameter in node.args.args}
                Function(self.analysis, self.module).block(node.body, scope | parameters)
            case ast.If(test=test, body=body, orelse=orelse):
                self.kinds(test, scope)
                then = self.block(body, self.narrow(test, scope, holds=True))
                return _join([then, self.block(orelse, self.narrow(test, scope, holds=False))])
            case ast.Match(subject=subject, cases=cases):
                self.kinds(subject, scope)
                return _join([scope, *(self.case(subject, case, scope) for case in cases)])
            case ast.For(target=target, iter=items, body=body, orelse=orelse):
                for _ in range(2):  # the second pass sees what the first one stored
                    self.bind(target, self.items(items, scope), scope)
                    scope = _join([scope, self.block(body, dict(scope))]) or scope
                self.block(orelse, dict(scope))
            case ast.Assign(targets=[target], value=value) | ast.AnnAssign(target=target, value=ast.expr() as value):
                self.assign(target, value, scope)
            case ast.Return(value=value):
                self.result |= self.kinds(value, scope)
                return None
            case ast.Continue() | ast.Break():
                return None
            case ast.expr():
                self.kinds(node, scope)
            case _:
                for child in ast.iter_child_nodes(node):
                    scope = self.statement(child, scope) or scope
        return scope

    def class_body(self, methods: dict[str, ast.FunctionDef]) -> None:
        instance = Function(self.analysis, self.module, methods)
        for name, method in 2 * list(methods.items()):  # the second pass sees the attributes that the first one set
            is_handler = name.startswith("on_") and name[3:] in KINDS
            arguments = {method.args.args[1].arg: frozenset({name[3:]})} if is_handler else {}
            self.analysis.call(instance, self.module, method, arguments)

    def case(self, subject: ast.expr, case: ast.match_case, scope: Scope) -> Scope | None:
        values = [node.value for node in ast.walk(case.pattern) if isinstance(node, ast.MatchValue)]
        matches = ast.Compare(subject, [ast.In()], [ast.Tuple(values, ast.Load())])
        scope = self.narrow(matches, scope, holds=True) if values else dict.fromkeys(scope, UNKNOWN)
        self.kinds(case.guard, scope)
        return self.block(case.body, scope)

    def assign(self, target: ast.expr, value: ast.expr, scope: Scope) -> None:
        if isinstance(target, ast.Tuple) and isinstance(value, ast.Tuple):
            for one_target, one_value in zip(target.elts, value.elts, strict=False):
                self.assign(one_target, one_value, scope)
        else:
            self.bind(target, self.kinds(value, scope), scope)

    def bind(self, target: ast.expr, kinds: Kinds, scope: Scope) -> None:
        if isinstance(target, ast.Name):
            scope[target.id] = kinds
        elif isinstance(target, ast.Tuple):
            for element in target.elts:
                self.bind(element, kinds, scope)
        else:
            self.kinds(target, scope)
            self.store(target, kinds)

    def store(self, container: ast.expr, kinds: Kinds) -> None:
        """Record that events are put into a variable or an attribute, at any depth."""
        match container:
            case ast.Subscript(value=outer) | ast.Call(func=ast.Attribute(value=outer, attr="setdefault")):
                self.store(outer, kinds)
            case ast.Name(id=name) if kinds:
                self.containers[name] = self.containers.get(name, UNKNOWN) | kinds
            case ast.Attribute(value=ast.Name(id="self"), attr=name) if kinds:
                self.attributes[name] = self.attributes.get(name, UNKNOWN) | kinds

    def narrow(self, test: ast.expr, scope: Scope, *, holds: bool) -> Scope:
        """Return a copy of the scope, given that the condition holds or does not hold."""
        match test:
            case ast.UnaryOp(op=ast.Not(), operand=operand):
                return self.narrow(operand, scope, holds=not holds)
            case ast.BoolOp(op=op, values=values) if isinstance(op, ast.And) == holds:
                for value in values:
                    scope = self.narrow(value, scope, holds=holds)
                return scope
            case ast.BoolOp(values=values):
                return _join([self.narrow(value, scope, holds=holds) for value in values]) or {}
            case ast.Compare(ast.Attribute(ast.Name(id=name), "k"), [op], [other]) if named := self.kinds_named(other):
                is_among = isinstance(op, ast.Eq | ast.In) == holds
                before = scope.get(name, UNKNOWN)
                return scope | {name: (before or named) & named if is_among else before - named}
            case ast.Call(ast.Attribute(ast.Name(id=name), "declares"), [field]) if holds:
                fields = self.strings(field)
                kinds = [kind for kind in scope.get(name, ()) if fields <= declared.FIELDS[kind]]
                return scope | {name: frozenset(kinds)}
        return dict(scope)

    def items(self, node: ast.expr, scope: Scope) -> Kinds:
        """Return the kinds of the events in a loop over `node`."""
        is_whole_trace = ast.unparse(node) in ("trace", "trace.events")
        return frozenset(KINDS) if is_whole_trace else self.kinds(node, scope)

    def kinds(self, node: ast.AST | None, scope: Scope) -> Kinds:
        """Check the reads in an expression, and return the kinds of its value."""
        match node:
            case None:
                return UNKNOWN
            case ast.Name(id=name):
                return scope.get(name) or self.containers.get(name, UNKNOWN)
            case ast.Attribute(value=ast.Name(id="self"), attr=name):
                return self.attributes.get(name, UNKNOWN)
            case ast.NamedExpr(target=target, value=value):
                self.assign(target, value, scope)
                return scope[target.id]
            case ast.Subscript(value=value, slice=index):
                self.kinds(index, scope)
                return self.kinds(value, scope)
            case ast.IfExp(test=test, body=body, orelse=orelse):
                self.kinds(test, scope)
                then = self.kinds(body, self.narrow(test, scope, holds=True))
                return then | self.kinds(orelse, self.narrow(test, scope, holds=False))
            case ast.BoolOp(op=op, values=values):
                result = UNKNOWN
                for value in values:
                    result |= self.kinds(value, scope)
                    scope = self.narrow(value, scope, holds=isinstance(op, ast.And))
                return result
            case ast.ListComp() | ast.SetComp() | ast.GeneratorExp() | ast.DictComp():
                return self.comprehension(node, dict(scope))
            case ast.Lambda(args=parameters, body=body):
                self.kinds(body, scope | {parameter.arg: UNKNOWN for parameter in parameters.args})
                return UNKNOWN
            case ast.Compare(left=ast.Attribute(attr="k"), comparators=[other]):
                self.kinds_named(other)
            case ast.Call():
                return self.call(node, scope)
        for child in ast.iter_child_nodes(node):
            self.kinds(child, scope)
        return UNKNOWN

    def comprehension(self, node: ast.ListComp | ast.SetComp | ast.GeneratorExp | ast.DictComp, scope: Scope) -> Kinds:
        for loop in node.generators:
            self.bind(loop.target, self.items(loop.iter, scope), scope)
            for condition in loop.ifs:
                self.kinds(condition, scope)
                scope = self.narrow(condition, scope, holds=True)
        if isinstance(node, ast.DictComp):
            self.kinds(node.key, scope)
            return self.kinds(node.value, scope)
        return self.kinds(node.elt, scope)

    def call(self, node: ast.Call, scope: Scope) -> Kinds:
        arguments = [self.kinds(argument, scope) for argument in node.args]
        for keyword in node.keywords:
            self.kinds(keyword.value, scope)
        match node.func:
            case ast.Name(id=name) if name in PASS_THROUGH:
                return UNKNOWN.union(*arguments)
            case ast.Name(id=name) if name in APPLIED:
                return UNKNOWN.union(*map(self.kinds_named, node.args[1:]))
            case ast.Name(id=name):
                return self.call_function(name, arguments)
            case ast.Attribute(value=ast.Name(id="self"), attr=name) if name in self.methods:
                return self.analysis.call(self, self.module, self.methods[name], _passed(self.methods[name], arguments))
            case ast.Attribute(attr="derive") if isinstance(node.args[0], ast.Name):
                return self.call_function(node.args[0].id, [])
            case ast.Attribute(attr="kind"):
                return UNKNOWN.union(*map(self.kinds_named, node.args))
            case ast.Attribute(value=receiver, attr=method):
                kinds = self.kinds(receiver, scope)
                is_read = method in READERS and node.args and ast.unparse(receiver) not in self.containers
                if is_read and (fields := self.strings(node.args[0])):
                    self.check_read(node, method, kinds, fields)
                    return UNKNOWN
                if method in ("append", "setdefault") and arguments:
                    self.store(receiver, arguments[-1])
                    kinds |= arguments[-1]
                elif any(arguments):
                    self.call_method(method, arguments)
                return kinds if method in TAKE else UNKNOWN
        return UNKNOWN

    def call_function(self, name: str, arguments: list[Kinds]) -> Kinds:
        home = getattr(getattr(self.module, name, None), "__module__", "")
        if (home, name) not in self.analysis.functions:
            return UNKNOWN
        module, function = self.analysis.functions[home, name]
        return self.analysis.call(Function(self.analysis, module), module, function, _passed(function, arguments))

    def call_method(self, name: str, arguments: list[Kinds]) -> None:
        """Follow a call on another object, if only one of the classes that this module knows has such a method."""
        owners = [
            (module, methods)
            for class_name, module, methods in self.analysis.classes
            if name in methods and hasattr(self.module, class_name)
        ]
        if len(owners) == 1:
            module, methods = owners[0]
            instance = Function(self.analysis, module, methods)
            self.analysis.call(instance, module, methods[name], _passed(methods[name], arguments))

    def check_read(self, node: ast.Call, method: str, kinds: Kinds, fields: frozenset[str]) -> None:
        if method == "get" and not kinds:
            return  # the receiver may be a dict
        for field in fields:
            # The table allows an unknown kind every field that some kind declares.
            if lacking := sorted(kind for kind in kinds or {"any"} if field not in READERS[method][kind]):
                self.report(node, f"{method}({field!r}) is not declared for {', '.join(lacking[:5])}")

    def kinds_named(self, node: ast.expr) -> Kinds:
        kinds = self.strings(node)
        for kind in kinds - KINDS.keys():
            self.report(node, f"the kind {kind!r} is not declared")
        return kinds & frozenset(KINDS)

    def strings(self, node: ast.expr) -> frozenset[str]:
        """Return the strings in an expression that consists of literals and the module's constants."""
        if any(isinstance(child, ast.Call) for child in ast.walk(node)):
            return frozenset()
        with suppress(NameError):
            value = eval(ast.unparse(node).removeprefix("*"), vars(self.module))
            if type(value) is str:
                return frozenset({value})
            if isinstance(value, tuple | frozenset):
                return frozenset(item for item in value if isinstance(item, str))
        return frozenset()

    def report(self, node: ast.expr, problem: str) -> None:
        line = next(child.lineno for child in ast.walk(node) if hasattr(child, "lineno"))
        self.analysis.problems.add(f"{self.module.__name__}:{line}: {problem}")


def _methods(node: ast.ClassDef) -> dict[str, ast.FunctionDef]:
    return {child.name: child for child in node.body if isinstance(child, ast.FunctionDef | ast.AsyncFunctionDef)}


def _passed(function: ast.FunctionDef, arguments: list[Kinds]) -> Scope:
    parameters = [parameter.arg for parameter in function.args.args if parameter.arg != "self"]
    return dict(zip(parameters, arguments, strict=False))


def _join(scopes: list[Scope | None]) -> Scope | None:
    """Return the scope after several branches, or None if none of them continues."""
    reached = [scope for scope in scopes if scope is not None]
    if not reached:
        return None
    names = {name for scope in reached for name in scope}
    return {name: UNKNOWN.union(*(scope.get(name, UNKNOWN) for scope in reached)) for name in names}
