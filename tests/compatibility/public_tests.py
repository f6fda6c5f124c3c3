"""Chooses those tests of a release that use Tidegate as a user's program does.

A test in `tests/sdk/` is public unless it uses a name of the SDK that `documented.txt` lacks. A test
elsewhere is public if it takes a program in Python, SQL or the shell from the manual, or a file from `examples/`.
What a test uses includes the fixtures, helpers and constants of its own file.
"""

import ast

from tests.compatibility.documented import read_list

_LANGUAGES = ("python", "sql", "sh")


def public_tests(tree):
    """Yield pytest's ids of the public tests in a source tree."""
    documented = read_list()
    for file in sorted(tree.glob("tests/**/test_*.py")):
        path, text = file.relative_to(tree).as_posix(), file.read_text("utf-8")
        if (is_sdk := path.startswith("tests/sdk/")) or "programs_of" in text or "support.examples" in text:
            module = ast.parse(text)
            definitions, private = _definitions(module), _private_imports(module, documented)
            for name in definitions:
                if name.startswith("test_"):
                    nodes = list(_used_by(name, definitions, set()))
                    is_private = any(getattr(node, "id", None) in private for node in nodes)
                    if not is_private if is_sdk else any(map(_takes_program, nodes)):
                        yield f"{path}::{name}"


def _definitions(module):
    found = {}
    for node in module.body:
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
            found[node.name] = node
        elif isinstance(node, ast.Assign | ast.AnnAssign):
            target = node.targets[0] if isinstance(node, ast.Assign) else node.target
            found |= {one.id: node for one in ast.walk(target) if isinstance(one, ast.Name)}
    return found


def _private_imports(module, documented):
    return {
        alias.asname or alias.name
        for node in ast.walk(module)
        if isinstance(node, ast.ImportFrom) and node.module.partition(".")[0] == "tidegate"
        for alias in node.names
        if f"python {node.module}.{alias.name}" not in documented
    }


def _used_by(name, definitions, seen):
    if name in definitions and name not in seen:
        seen.add(name)
        for node in ast.walk(definitions[name]):
            yield node
            if isinstance(node, ast.Name | ast.arg):
                yield from _used_by(node.id if isinstance(node, ast.Name) else node.arg, definitions, seen)


def _takes_program(node):
    if isinstance(node, ast.Call) and ast.unparse(node.func) == "example":
        return True
    is_call = isinstance(node, ast.Call) and ast.unparse(node.func) == "programs_of"
    return is_call and all(getattr(language, "value", None) in _LANGUAGES for language in node.args[1:])
