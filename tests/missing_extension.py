"""Without the extension `finetuning`, skips those of the core's tests that name a user's files or its presets."""

import inspect
import pathlib
import re

import pytest

ROOT = pathlib.Path(__file__).parents[1]
IS_MISSING = not (ROOT / "crossover_jax" / "finetuning" / "__init__.py").exists()
NEEDS_IT = re.compile(
    r"--(eval_)?data=|\bdata=|['\"]data['\"]: |: 'data'|\bdata: "
    r"|(?i:(?<![a-z])lora(?![a-z])|finetune)|['\"=]images['\"]"
    r"|dataset\.(columns|encoding|classes|pixel_range|revision|date)|model\.(revision|base)|language_task|load_text"
)


def pytest_collection_modifyitems(items):
    for item in items if IS_MISSING else ():
        if item.path.is_relative_to(ROOT / "tests" / "trainer") and NEEDS_IT.search(text_of(item)):
            item.add_marker(pytest.mark.skip(reason="needs crossover_jax/finetuning"))


def text_of(item):
    """Return a test's body and its case, with the command of the stored run that the case names."""
    from tests.released import make  # it needs the trainer, which the library's tests do without

    case = item.callspec.params if hasattr(item, "callspec") else {}
    commands = [command for name, command in make.ON_FILES.items() if re.search(rf"{name}[' ]", str(case))]
    source = inspect.getsource(item.function)
    return f"{source[source.index('def ') :]} {case} {' '.join(commands)}"
