# Its packages are only in the oracles' environment.
# pyrefly: ignore-errors
"""The peers, and the scores of their models and ours: `python in_torch.py FUNCTION ARGUMENT...`.

Runs under an interpreter that has PyTorch, transformers, peft and trl. A score is printed as the last line, in JSON.
"""

import json
import math
import os
import pathlib
import random
import sys
from typing import Any

import numpy as np
import torch
import transformers
from PIL import Image

MEAN = (0.485, 0.456, 0.406)
STD = (0.229, 0.224, 0.225)
CROP_SHARE = 0.875
Photo = tuple[pathlib.Path, str]  # and its class


def trl(model: str, chats: str, out: str) -> None:
    """`SFTTrainer` with the adapter and learning rate of its guide, on the answers. All else is at its default."""
    import datasets
    import peft
    from trl import SFTConfig, SFTTrainer

    rows = [{"prompt": messages[:-1], "completion": messages[-1:]} for messages in _chats(chats)]
    config = SFTConfig(out, learning_rate=1e-4, use_cpu=True, bf16=False, save_strategy="no", report_to="none")
    adapter = peft.LoraConfig(r=16, lora_alpha=32, task_type="CAUSAL_LM")
    trainer = SFTTrainer(model, args=config, train_dataset=datasets.Dataset.from_list(rows), peft_config=adapter)
    trainer.train()
    trainer.save_model(out)


def answer_loss(model: str, chats: str) -> float:
    """Nats per token of the answers, with their end of turn."""
    network, tokenizer = _language_model(model)
    losses = []
    for messages in _chats(chats):
        prompt = tokenizer.apply_chat_template(messages[:-1], add_generation_prompt=True)["input_ids"]
        answer = [*tokenizer.encode(messages[-1]["content"]), tokenizer.eos_token_id]
        with torch.no_grad():
            logits = network(torch.tensor([prompt + answer[:-1]]), logits_to_keep=len(answer)).logits[0]
        losses.append(torch.nn.functional.cross_entropy(logits, torch.tensor(answer), reduction="none"))
    return round(torch.cat(losses).mean().item(), 4)


def reply(model: str, question: str) -> str:
    """The greedy answer, with the token that ends it."""
    network, tokenizer = _language_model(model)
    messages = [{"role": "user", "content": question}]
    prompt = tokenizer.apply_chat_template(messages, add_generation_prompt=True, return_tensors="pt")
    tokens = network.generate(**prompt, max_new_tokens=32, do_sample=False)
    return tokenizer.decode(tokens[0, prompt["input_ids"].shape[1] :])


def _chats(path: str) -> list[list[dict[str, str]]]:
    return [json.loads(line)["messages"] for line in pathlib.Path(path).read_text().splitlines()]


def _language_model(model: str) -> tuple[Any, Any]:
    import peft

    is_adapter = os.path.exists(os.path.join(model, "adapter_config.json"))
    loader = peft.AutoPeftModelForCausalLM if is_adapter else transformers.AutoModelForCausalLM
    return loader.from_pretrained(model, dtype=torch.float32).eval(), transformers.AutoTokenizer.from_pretrained(model)


def tutorial(model: str, photos: str, size: str, out: str) -> None:
    """As PyTorch's tutorial on transfer learning, which keeps the best model. This reads no held-out photo."""
    examples = _photos(photos)
    network = _classifier(model, examples).train()
    optimizer = torch.optim.SGD(network.parameters(), lr=1e-3, momentum=0.9)
    schedule = torch.optim.lr_scheduler.StepLR(optimizer, step_size=7, gamma=0.1)
    for _ in range(25):
        random.shuffle(examples)
        for start in range(0, len(examples), 4):
            batch = examples[start : start + 4]
            pixels = torch.stack([_random_crop(path, int(size)) for path, _ in batch])
            network(pixels, labels=_labels(network, batch)).loss.backward()
            optimizer.step()
            optimizer.zero_grad()
        schedule.step()
    network.save_pretrained(out)


def linear_probe(model: str, photos: str, size: str, out: str) -> None:
    """Logistic regression on the frozen features, with the penalty of scikit-learn's default."""
    examples = _photos(photos)
    network = _classifier(model, examples).eval()
    with torch.no_grad():
        crops = (_central_crop(path, int(size))[None] for path, _ in examples)
        features = torch.cat([network.resnet(crop).pooler_output.flatten(1) for crop in crops])
    head = network.classifier[-1]
    optimizer = torch.optim.LBFGS(head.parameters(), max_iter=500, line_search_fn="strong_wolfe")

    def objective() -> torch.Tensor:
        optimizer.zero_grad()
        loss = torch.nn.functional.cross_entropy(head(features), _labels(network, examples), reduction="sum")
        loss = loss + head.weight.square().sum() / 2
        loss.backward()
        return loss

    optimizer.step(objective)
    network.save_pretrained(out)


def accuracy(model: str, photos: str, size: str) -> float:
    """In percent."""
    examples = _photos(photos)
    network = transformers.ResNetForImageClassification.from_pretrained(model).eval()
    with torch.no_grad():
        logits = torch.cat([network(_central_crop(path, int(size))[None]).logits for path, _ in examples])
    return round(100 * (logits.argmax(1) == _labels(network, examples)).float().mean().item(), 1)


def _photos(folder: str) -> list[Photo]:
    return [(path, path.parent.name) for path in sorted(pathlib.Path(folder).glob("*/*"))]


def _classifier(model: str, examples: list[Photo]) -> Any:
    classes = dict(enumerate(sorted({label for _, label in examples})))
    return transformers.ResNetForImageClassification.from_pretrained(
        model, id2label=classes, ignore_mismatched_sizes=True
    )


def _labels(network: Any, examples: list[Photo]) -> torch.Tensor:
    numbers = {label: number for number, label in network.config.id2label.items()}
    return torch.tensor([numbers[label] for _, label in examples])


def _central_crop(path: pathlib.Path, size: int) -> torch.Tensor:
    image = Image.open(path).convert("RGB")
    side = CROP_SHARE * min(image.size)
    return _crop(image, (image.width - side) / 2, (image.height - side) / 2, side, side, size)


def _random_crop(path: pathlib.Path, size: int) -> torch.Tensor:
    """From 8 % of the area on, with sides in a ratio of up to 4 : 3, and flipped half of the time."""
    image = Image.open(path).convert("RGB")
    for _ in range(10):
        area = image.width * image.height * random.uniform(0.08, 1)
        ratio = (4 / 3) ** random.uniform(-1, 1)
        width, height = math.sqrt(area * ratio), math.sqrt(area / ratio)
        if width <= image.width and height <= image.height:
            left, top = random.uniform(0, image.width - width), random.uniform(0, image.height - height)
            pixels = _crop(image, left, top, width, height, size)
            return pixels.flip(-1) if random.random() < 0.5 else pixels
    return _central_crop(path, size)


def _crop(image: Image.Image, left: float, top: float, width: float, height: float, size: int) -> torch.Tensor:
    resized = image.resize((size, size), Image.Resampling.BILINEAR, (left, top, left + width, top + height))
    return torch.tensor((np.asarray(resized) / 255 - MEAN) / STD, dtype=torch.float32).permute(2, 0, 1)


if __name__ == "__main__":
    torch.set_num_threads(1)  # on busy cores, threads spin while they wait for each other, which counts as their time
    transformers.set_seed(0)
    print(json.dumps(globals()[sys.argv[1]](*sys.argv[2:])))
