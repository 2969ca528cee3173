"""Users' names stay text in terminals, plots, model cards and suggested commands."""

import re
import subprocess

import matplotlib
import pytest
from markdown_it import MarkdownIt

from crossover_jax import trainer
from crossover_jax.finetuning.data import images
from crossover_jax.finetuning.tasks.images import card
from crossover_jax.finetuning.tasks.images.training import classifier_and_data
from crossover_jax.trainer.files.record import parse_record
from crossover_jax.trainer.reporting import summary
from tests.finetuning.documents.reading import jsonl, load_whole_file, table, texts, write_data_file
from tests.trainer import photos

NAMES = ["notes_$5_and_$10", "\x1b[2Jred", "a\n```\n# A heading", "it's a, b; c", "<b>|*x*"]


def by_a_shell(word):
    return subprocess.check_output(["bash", "-c", f"printf %s {word}"], text=True)


def tags(markdown):
    return re.findall(r"<\w+", MarkdownIt().enable("table").render(markdown))


@pytest.mark.parametrize(
    "row",
    [
        *({"id": 1, name: "first second"} for name in NAMES),
        {"Nr": 1, "Die Frage": "first", "Antwort": "second"},
        {"question": "first", "gold": "second"},
        {"Frage": "first", "answer": "second"},
        {"log": [{"who": "user", "says": "first"}, {"who": "assistant", "says": "second"}]},
    ],
)
def test_an_unknown_layout_is_read_by_the_flag_that_its_error_prints(row, tmp_path):
    path = write_data_file(tmp_path / "a.jsonl", jsonl([row]))
    with pytest.raises(ValueError, match="columns=") as caught:
        load_whole_file(path)
    setting = re.search(r"columns=(.*?)( or --|\.$)", str(caught.value))[1]
    assert re.search("(?s)first.*second", texts(load_whole_file(path, columns=by_a_shell(setting)))[0])


def test_labels_and_columns_act_on_neither_the_terminal_nor_the_card(tmp_path, capsys):
    root = photos.write(tmp_path / NAMES[1], {"all": 10})
    write_data_file(
        root / "labels.csv", table([{"file": f"{n}.png", "label": NAMES[n % 5], NAMES[1]: 1} for n in range(10)])
    )
    config = trainer.load_config(model="mlp", data=str(root), num_workers=1, batch_size=2)
    trainer.inspect_data(config, sheet=tmp_path / "sheet.png")
    load_whole_file(write_data_file(root / f"{NAMES[2]}.jsonl", jsonl([{"text": "a", NAMES[1]: 1}])))
    said = "".join(capsys.readouterr())
    assert r"\x1b[2Jred" in said
    assert not re.search("\x1b|\n# A heading", said)
    config.dataset.accept = "unread"
    classifier, _ = classifier_and_data(config)
    assert tags(card.text(" ".join(NAMES), classifier, NAMES, "")) == tags(card.text("mlp", classifier, ["a"], ""))


def test_a_metric_s_name_is_one_cell_of_the_card():
    def text(name):
        config = {"algorithm": name, "num_workers": 2, "data": ""}
        record = {"config": config, "num_workers": 2, "step": 1, "examples": 1, "provenance": {}}
        return summary.format_summary(
            parse_record(record), "", summary.Figures(1, 1, 1, {"consensus_distance": 0}, "", {name: 1}), ""
        )

    assert tags(text(" ".join(NAMES))) == tags(text("plain"))


def test_titles_of_plots_are_plain_text(draw_curves, tmp_path):
    row = {"step": 1, "epoch": 1, "train/loss": 1, "eval/mean/loss": 1, f"eval/mean/{NAMES[0]}": 1}
    with matplotlib.rc_context({"text.usetex": True}):
        draw_curves([row], tmp_path / "a.png", " ".join([*NAMES, "字 caf\udce9"]))
    assert (tmp_path / "a.png").read_bytes().startswith(b"\x89PNG")


def test_the_error_of_a_table_of_labels_comes_first(tmp_path):
    write_data_file(photos.write(tmp_path, {"images": 3}) / "labels.csv", "file,label\n0.png,a\n1.png\n2.png,b\n")
    with pytest.raises(ValueError, match=r"^\S+labels.csv, line 3: the row must have 2 cells"):
        images.load(tmp_path, held_out=0.1)
