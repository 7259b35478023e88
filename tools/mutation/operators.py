"""Find the mutants of a module, and compile them."""

import ast
import copy
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from types import CodeType

Function = ast.FunctionDef | ast.AsyncFunctionDef

STATEMENT_CHARS_MAX = 90  # A longer statement is shortened in a mutant's key.
INVARIANTS = "check_invariants"  # Methods of this name consist of assertions.
LOGGERS = {"log", "_log", "logger", "logging"}
BOUNDARIES: dict[type, type[ast.cmpop]] = {ast.Lt: ast.LtE, ast.LtE: ast.Lt, ast.Gt: ast.GtE, ast.GtE: ast.Gt}
ARITHMETIC: dict[type, type[ast.operator]] = {
    ast.Add: ast.Sub,
    ast.Sub: ast.Add,
    ast.Mult: ast.FloorDiv,
    ast.FloorDiv: ast.Mult,
    ast.Div: ast.Mult,
    ast.BitAnd: ast.BitOr,
    ast.BitOr: ast.BitAnd,
}
OPPOSITES = {"min": "max", "max": "min", "any": "all", "all": "any"}
# These fields are evaluated at import time, or never.
SKIPPED_FIELDS = {"annotation", "decorator_list", "returns", "pattern"}


@dataclass(frozen=True)
class Mutant:
    """One change to a function."""

    path: str
    name: str  # The qualified name of the outermost function.
    change: str  # `old => new`, with a number if the function has several such changes.
    lines: range  # The lines of the changed statement, without its body.
    definition: Function | ast.ClassDef  # The top-level statement that contains the function.
    old: ast.AST
    new: ast.AST

    @property
    def key(self) -> str:
        """The mutant's identity, which does not depend on line numbers."""
        return f"{self.path} {self.name}: {self.change}"

    def compile(self, header: list[ast.stmt], filename: str) -> CodeType:
        """Compile the changed definition, after the module's imports in `header`."""
        new = ast.fix_missing_locations(ast.copy_location(self.new, self.old))
        definition = copy.copy(self.definition)
        if isinstance(definition, ast.ClassDef):  # Copying all methods takes longer than most tests.
            member = self.name.split(".")[1]
            definition.body = [each for each in definition.body if getattr(each, "name", "") == member]
        changed = copy.deepcopy(definition, {id(self.old): new})
        for node in ast.walk(changed):
            # A method must keep its closure, even if the change removes its only use of `super`.
            if isinstance(node, Function) and _uses_super(self.old) and node.name == self.name.split(".")[-1]:
                node.body.append(ast.Expr(ast.Name("super", ast.Load())))
        module = ast.fix_missing_locations(ast.Module([*header, changed], []))
        return compile(module, filename, "exec", dont_inherit=True)


def find_mutants(path: str, module: ast.Module) -> list[Mutant]:
    """Return the mutants of all functions and methods in the module at `path`, in source order."""
    found = []
    seen: Counter[tuple[str, str]] = Counter()
    for definition in module.body:
        if not isinstance(definition, Function | ast.ClassDef):
            continue
        for name, function in _functions(definition):
            for node, parent, statement in _walk(function, function):
                for new in _replacements(node, parent):
                    change = _describe(node, new, parent)
                    seen[name, change] += 1
                    if seen[name, change] > 1:
                        change += f" [{seen[name, change]}]"
                    found.append(Mutant(path, name, change, _own_lines(statement), definition, node, new))
    return found


def _functions(node: ast.stmt, prefix: str = "") -> Iterator[tuple[str, Function]]:
    if isinstance(node, ast.ClassDef):
        for each in node.body:
            yield from _functions(each, f"{prefix}{node.name}.")
    elif isinstance(node, Function) and node.name not in ("__repr__", "__str__", INVARIANTS):
        yield prefix + node.name, node


def _walk(parent: ast.AST, statement: ast.stmt) -> Iterator[tuple[ast.AST, ast.AST, ast.stmt]]:
    """Yield each node that may be changed, with its parent and the statement that it belongs to."""
    for field, value in ast.iter_fields(parent):
        for node in value if isinstance(value, list) else [value]:
            if isinstance(node, ast.AST) and field not in SKIPPED_FIELDS and not _is_exempt(node):
                inner = node if isinstance(node, ast.stmt) else statement
                yield node, parent, inner
                if not _is_charge(node):
                    yield from _walk(node, inner)


def _is_charge(node: ast.AST) -> bool:
    """Return whether a node charges the work budget. Benchmarks calibrate the amounts, and tests do not."""
    return isinstance(node, ast.Call) and isinstance(node.func, ast.Name) and node.func.id == "charge"


def _is_exempt(node: ast.AST) -> bool:
    """Return whether a node is a signature, an assertion, logging, or the wording of a message."""
    match node:
        case ast.arguments() | ast.Assert() | ast.Raise() | ast.JoinedStr():
            return True
        case ast.Expr(ast.Call(ast.Attribute(attr=name))) if name == INVARIANTS:
            return True
        case ast.Expr(ast.Call(ast.Attribute(ast.Name(owner) | ast.Attribute(attr=owner)))):
            return owner in LOGGERS
        case ast.If(body=body, orelse=[]):
            return all(isinstance(each, ast.Expr | ast.Assert) and _is_exempt(each) for each in body)
        case ast.IfExp(body=first, orelse=second):
            texts = all(isinstance(each, ast.JoinedStr) or _is_string(each) for each in (first, second))
            return texts and (_is_prose(first) or _is_prose(second))
        case _:
            return False


def _is_string(node: ast.AST) -> bool:
    return isinstance(node, ast.Constant) and isinstance(node.value, str)


def _is_prose(node: ast.AST) -> bool:
    if isinstance(node, ast.JoinedStr):
        return any(_is_prose(each) for each in node.values)
    return isinstance(node, ast.Constant) and isinstance(node.value, str) and " " in node.value


def _uses_super(node: ast.AST) -> bool:
    return any(isinstance(each, ast.Name) and each.id == "super" for each in ast.walk(node))


def _own_lines(statement: ast.stmt) -> range:
    body = getattr(statement, "body", None)
    last = body[0].lineno - 1 if body else statement.end_lineno or 0
    return range(statement.lineno, max(last, statement.lineno) + 1)


def _is_condition(node: ast.AST, parent: ast.AST) -> bool:
    if isinstance(parent, ast.comprehension):
        return node in parent.ifs
    if isinstance(parent, ast.match_case):
        return node is parent.guard
    return isinstance(parent, ast.If | ast.IfExp) and node is parent.test


def _replacements(node: ast.AST, parent: ast.AST) -> Iterator[ast.AST]:
    if isinstance(node, ast.stmt):
        yield from _statement_replacements(node)
    if not isinstance(node, ast.expr):
        return
    if _is_condition(node, parent):
        # If a test notices each missing operand, it also notices that all of them are missing.
        operator = type(node.op) if isinstance(node, ast.BoolOp) else None
        if operator is not ast.And:
            yield ast.Constant(True)
        if operator is not ast.Or:
            yield ast.Constant(False)
    elif isinstance(node, ast.Compare) and not isinstance(parent, ast.BoolOp):
        yield ast.UnaryOp(ast.Not(), node)
    elif isinstance(node, ast.UnaryOp) and isinstance(node.op, ast.Not):
        yield node.operand
    if isinstance(node, ast.Compare):
        yield from _comparison_replacements(node)
    yield from _expression_replacements(node)


def _statement_replacements(node: ast.stmt) -> Iterator[ast.stmt]:
    match node:
        case ast.Expr(ast.Call()) | ast.AugAssign() | ast.Delete():
            yield ast.Pass()
        case ast.Assign(targets=[ast.Attribute() | ast.Subscript() | ast.Tuple([ast.Attribute(), *_])]):
            yield ast.Pass()
        case ast.Break():
            yield ast.Continue()
        case ast.Continue():
            yield ast.Break()
        case _:
            pass


def _comparison_replacements(node: ast.Compare) -> Iterator[ast.expr]:
    for index, operator in enumerate(node.ops):
        if moved := BOUNDARIES.get(type(operator)):
            operators = [*node.ops[:index], moved(), *node.ops[index + 1 :]]
            yield ast.Compare(node.left, operators, node.comparators)
    if len(node.ops) > 1:
        yield ast.Compare(node.left, node.ops[:-1], node.comparators[:-1])
        yield ast.Compare(node.comparators[0], node.ops[1:], node.comparators[1:])


def _expression_replacements(node: ast.expr) -> Iterator[ast.expr]:
    match node:
        case ast.BoolOp(operator, values) if not any(_is_prose(each) for each in values):
            for dropped in values:
                rest = [each for each in values if each is not dropped]
                yield ast.BoolOp(operator, rest) if len(rest) > 1 else rest[0]
        case ast.BinOp(left, operator, right) if type(operator) in ARITHMETIC:
            if not _is_prose(left) and not _is_prose(right):
                yield ast.BinOp(left, ARITHMETIC[type(operator)](), right)
        case ast.Call(ast.Name(name), arguments, keywords) if name in OPPOSITES:
            yield ast.Call(ast.Name(OPPOSITES[name], ast.Load()), arguments, keywords)
        case ast.Constant(bool(value)):
            yield ast.Constant(not value)
        case ast.Constant(int(value)):
            yield ast.Constant(0 if value == 1 else value + 1)
        case _:
            pass


def _describe(old: ast.AST, new: ast.AST, parent: ast.AST) -> str:
    """Return a change as `old => new`. A constant is shown with its surroundings."""
    if isinstance(old, ast.Constant) and not hasattr(parent, "body"):
        old, new = parent, copy.deepcopy(parent, {id(old): new})
    before, after = ast.unparse(old), ast.unparse(new)
    if isinstance(new, ast.Pass) and len(before) > STATEMENT_CHARS_MAX:
        before = before[:STATEMENT_CHARS_MAX] + "..."
    return " ".join(f"{before} => {after}".split())
