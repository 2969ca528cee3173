"""Reads the code on the model card of an export. It needs only the standard library."""

import re


def read_card_code(folder, inputs=None):
    """Return the card's first Python block, with the expression `inputs` where it asks for the user's."""
    code = re.search(r"```python\n(.*?)```", (folder / "README.md").read_text(), re.DOTALL)[1]
    return code if inputs is None else re.sub(r"= .*# replace with yours", f"= {inputs}", code)
