"""Reads the programs and commands of Markdown pages. Needs only the standard library."""

import pathlib
import re
import shlex

ROOT = pathlib.Path(__file__).resolve().parents[1]


def blocks(page, language):
    """The code blocks of a page in one language, after enough empty lines to keep line numbers in tracebacks right."""
    text = page.read_text()
    for match in re.finditer(rf"^```{language}\n(.*?)^```$", text, re.DOTALL | re.MULTILINE):
        yield "\n" * text.count("\n", 0, match.start(1)) + match[1]


def commands(block):
    """The words of each line of a shell block, without comments, redirection and environment variables."""
    for line in block.replace("\\\n", "").splitlines():
        words = shlex.split(re.sub(r" > \S+$", "", line), comments=True)
        while words and re.fullmatch(r"[A-Z_]+=.*", words[0]):
            words.pop(0)
        if words:
            yield words


def config_files(page):
    """The blocks of a page that begin with the name of a file, by that name."""
    found = [*blocks(page, "python"), *blocks(page, "yaml")]
    named = {re.match(r"\s*(?:# (\w+\.(?:py|yaml))\n)?", block)[1]: block for block in found}
    return {name: block for name, block in named.items() if name}


def commands_of_the_readme_s_table(root=ROOT):
    page = (root / "README.md").read_text()
    command = re.search(r"add its flags to\s`crossover-jax (.*)`", page)[1]
    return [shlex.split(f"{command} {flags}") for flags in re.findall(r"^\|.* `(--.*)` \|$", page, re.MULTILINE)]
