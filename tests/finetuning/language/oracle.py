"""What transformers and peft compute: `python oracle.py JOBS.json OUT.npz`, under an interpreter that has them.

A job has a `folder`, and `documents` with the tokens that are `trained`, or `prompts`. Or it has a `matrix` for
bitsandbytes to quantize, or a `model_type` whose default config is wanted. Its results are named JOB/RESULT.
This file imports nothing of the project.
"""

import json
import pathlib
import sys

import numpy as np


def load(folder):
    import peft
    import torch
    import transformers

    if (pathlib.Path(folder) / "adapter_config.json").is_file():
        return peft.AutoPeftModelForCausalLM.from_pretrained(folder, dtype=torch.float32, is_trainable=True).eval()
    model, loading = transformers.AutoModelForCausalLM.from_pretrained(
        folder, dtype=torch.float32, output_loading_info=True
    )
    assert not any(loading.values()), loading
    return model.eval()


def evaluate_documents(model, job):
    """Compute the first document's logits, and the mean loss and gradient of all documents, without packing."""
    import torch

    results = {}
    count = sum(sum(trained[1:]) for trained in job["trained"])
    losses = []
    with torch.set_grad_enabled(job.get("gradients", False)):
        for tokens, trained in zip(map(torch.tensor, job["documents"]), job["trained"], strict=True):
            logits = model(tokens[None]).logits[0]
            results.setdefault("logits", logits.detach().numpy())
            of_tokens = torch.nn.functional.cross_entropy(logits[:-1], tokens[1:], reduction="none")
            losses.append(of_tokens[torch.tensor(trained[1:], dtype=torch.bool)].sum() / count)
        loss = sum(losses)
    results["loss"] = loss.item()
    if job.get("gradients"):
        loss.backward()
        for name, parameter in model.named_parameters():
            if parameter.requires_grad:
                results[f"gradient/{name.replace('.default', '')}"] = parameter.grad.numpy()
    return results


def generate_greedily(model, job):
    """Decode greedily after each prompt, which is a list of ids or a user's turn for the model's tokenizer."""
    import torch
    import transformers

    results = {}
    for number, prompt in enumerate(job["prompts"]):
        tokenizer = None
        if isinstance(prompt, str):
            tokenizer = transformers.AutoTokenizer.from_pretrained(job["folder"])
            messages = [{"role": "user", "content": prompt}]
            prompt = tokenizer.apply_chat_template(messages, add_generation_prompt=True)["input_ids"]
        ids = torch.tensor([prompt])
        made = model.generate(
            input_ids=ids, attention_mask=torch.ones_like(ids), do_sample=False, max_new_tokens=job["max_new_tokens"]
        )
        results[f"tokens/{number}"] = made[0, len(prompt) :].numpy()
        if tokenizer is not None:
            results[f"text/{number}"] = tokenizer.decode(made[0, len(prompt) :], skip_special_tokens=True)
    return results


def quantize_matrix(matrix):
    import torch
    from bitsandbytes import functional

    codes, state = functional.quantize_4bit(torch.tensor(matrix), blocksize=64, quant_type="nf4")
    values = functional.dequantize_4bit(codes, state)
    return {"codes": codes.numpy(), "scales": state.absmax.numpy(), "values": values.numpy()}


def get_default_config(model_type):
    import transformers

    return {"config": transformers.AutoConfig.for_model(model_type).to_json_string(use_diff=False)}


def main(jobs, out):
    results = {}
    for name, job in json.loads(pathlib.Path(jobs).read_text()).items():
        model = load(job["folder"]) if "folder" in job else None
        own = {}
        if "matrix" in job:
            own |= quantize_matrix(job["matrix"])
        if "model_type" in job:
            own |= get_default_config(job["model_type"])
        if "documents" in job:
            own |= evaluate_documents(model, job)
        if "prompts" in job:
            own |= generate_greedily(model, job)
        results |= {f"{name}/{key}": value for key, value in own.items()}
    np.savez(out, **results)


if __name__ == "__main__":
    main(*sys.argv[1:])
