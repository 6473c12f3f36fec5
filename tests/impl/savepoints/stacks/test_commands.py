"""The command lines in the table of stacks, as the page has them. The reference is the same program without coxless."""

import json
import os
import re
import shlex
import socket
import subprocess
import sys
from pathlib import Path

import pytest
import torch
import yaml
from safetensors.torch import load_file

from tests.impl.savepoints.stacks import texts
from tests.impl.savepoints.stacks.faulty import ROOT, SCRIPTS

pytestmark = [pytest.mark.long, pytest.mark.processes, pytest.mark.timeout(1200)]

SETTINGS = {
    **{"per_device_train_batch_size": 2, "gradient_accumulation_steps": 2, "max_steps": 12, "learning_rate": 0.01},
    **{"logging_steps": 1, "save_steps": 7, "report_to": "none", "disable_tqdm": True},
}
"""An epoch has five steps. The kill comes in the second, after the checkpoint and the savepoint of step 7."""
ON_CPUS = {"output_dir": "output", "use_cpu": True, "ddp_backend": "gloo", "bf16": False, "fp16": False}
HTTPX = ("httpx==0.29.0", "httpcore==1.0.9")
OLDER_HUB = ("huggingface_hub==1.33.0", *HTTPX, "fsspec==2025.3.0")
LLAMA_FACTORY = (
    *("llamafactory==0.9.5", "transformers==5.6.0", "tokenizers==0.22.2", "accelerate==1.11.0", "peft==0.18.1"),
    *("trl==0.24.0", "datasets==4.8.4"),
)
"""It asks for datasets 4.0.0 at most, which cannot hash a dataset on Python 3.15."""
SWIFT = ("ms-swift==4.6.0", "peft==0.20.0", "trl==0.29.1", "datasets==4.8.4")
"""It asks for transformers below 5.20, whose parser of arguments fails on Python 3.15."""
FOR_SWIFT = (
    *("modelscope==1.33.0", "addict==2.4.0", "binpacking==2.0.1", "dacite==1.9.3"),
    *("json_repair==0.64.11", "msgspec==0.23.0", "importlib_metadata==10.2.0", "zipp==4.1.2", "einops==0.8.2"),
)


@pytest.fixture
def folder(tmp_path):
    """It has a tiny Llama with dropout, and 40 samples."""
    from transformers import LlamaConfig, LlamaForCausalLM

    torch.manual_seed(0)
    sizes = {"vocab_size": 64, "hidden_size": 16, "intermediate_size": 32, "num_attention_heads": 2}
    config = LlamaConfig(**sizes, num_hidden_layers=2, attention_dropout=0.1, pad_token_id=0)
    LlamaForCausalLM(config).save_pretrained(model := tmp_path / "model")
    texts.tokenizer().save(str(model / "tokenizer.json"))
    settings = {"tokenizer_class": "PreTrainedTokenizerFast", **texts.SPECIAL}
    (model / "tokenizer_config.json").write_text(json.dumps(settings))
    (tmp_path / "data").mkdir()
    return tmp_path


def write_samples(folder, question, answer):
    pairs = zip(texts.sentences(40), texts.sentences(40, seed=1), strict=True)
    rows = (json.dumps({question: asked, answer: f" {answered}"}) for asked, answered in pairs)
    (folder / "data/train.jsonl").write_text("\n".join(rows))


def options(settings):
    return " ".join(f"--{name} {value}" for name, value in settings.items())


def documented(command):
    """The line of the row that begins with this command, for two ranks."""
    page = (ROOT / "docs/frameworks.md").read_text()
    (line,) = re.findall(rf"^\| `{command} [^|]*\| `([^`]*)` \|$", page, re.MULTILINE)
    return line.replace("--ranks 8", "--ranks 2")


def torchrun(line):
    """Starts the same module."""
    start = "python -m torch.distributed.run --nproc-per-node 2 --master-addr 127.0.0.1"
    return f"{start} --master-port {free_port()} {line[line.index('-m ') :]}"


def free_port():
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        return reserved.getsockname()[1]


def run(line, folder, files, path, **variables):
    """Returns what the command has printed, the final weights, and the losses in the log."""
    folder.mkdir()
    for name, text in files.items():
        (folder / name).write_text(text)
    variables |= texts.OFFLINE | {"OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo"}
    variables |= {"HF_HOME": f"{folder}/cache", "MODELSCOPE_CACHE": f"{folder}/cache"}
    variables["PATH"] = os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]])
    variables["PYTHONPATH"] = os.pathsep.join(map(str, [SCRIPTS / "startup", *path, ROOT]))
    with (folder / "printed").open("w") as printed:
        done = subprocess.run(shlex.split(line), cwd=folder, env=os.environ | variables, stdout=printed, stderr=printed)
    assert done.returncode == 0, (folder / "printed").read_text()
    weights = {str(each.relative_to(folder)): load_file(each) for each in folder.glob("output/**/*.safetensors")}
    log = json.loads((folder / "output/checkpoint-12/trainer_state.json").read_text())["log_history"]
    return (folder / "printed").read_text(), weights, [(each["step"], each["loss"], each["grad_norm"]) for each in log]


def check(line, reference, folder, files=None, path=()):
    """After a kill the resume is exact and quiet, and all saved weights and the log are those of the reference."""
    _, expected, expected_log = run(reference, folder / "reference", files or {}, path)
    variables = {"FAULTS": "kill:1:8", "FOLDER": str(folder), "COXLESS_SAVEPOINT_EVERY": "3"}
    printed, weights, log = run(line, folder / "job", files or {}, path, **variables, COXLESS_EVENTS=f"{folder}/events")
    events = [json.loads(each) for each in (folder / "events").read_text().splitlines()]
    checks = [(each["position"], each.get("result")) for each in events if each["event"].startswith("resume_")]
    assert checks == [(7, "exact")], printed
    assert not re.search("Traceback|Exception ignored", printed), printed
    assert len(weights) >= 2 and len({loss for _, loss, _ in log}) == 12
    torch.testing.assert_close(weights, expected, rtol=0, atol=0)
    assert log == expected_log
    assert not (warnings := folder / "warnings").exists(), warnings.read_text()


def test_the_line_for_trl_ends_as_without_coxless(folder):
    write_samples(folder, "prompt", "completion")
    settings = {"model_name_or_path": "../model", "dataset_name": "../data", **SETTINGS, **ON_CPUS}
    line = documented("trl sft").replace("ARGS", options(settings))
    check(line, torchrun(line), folder)


def test_the_line_for_accelerate_keeps_fsdp2_and_bf16_and_ends_as_without_coxless(folder):
    fsdp = {"fsdp_version": 2, "fsdp_auto_wrap_policy": "TRANSFORMER_BASED_WRAP", "fsdp_reshard_after_forward": True}
    fsdp |= {"fsdp_state_dict_type": "FULL_STATE_DICT", "fsdp_cpu_ram_efficient_loading": False}
    config = {"distributed_type": "FSDP", "fsdp_config": fsdp, "mixed_precision": "bf16", "num_processes": 2}
    config |= {"compute_environment": "LOCAL_MACHINE", "main_process_port": free_port(), "use_cpu": False}
    files = {"x.yaml": yaml.dump(config), "settings.json": json.dumps(SETTINGS)}
    files["train.py"] = (SCRIPTS / "accelerate_fsdp2.py").read_text()
    check(documented("accelerate launch"), "accelerate launch --config_file x.yaml train.py", folder, files)


def test_the_line_for_llama_factory_ends_as_without_coxless(folder, installed, monkeypatch):
    monkeypatch.setenv("DISABLE_VERSION_CHECK", "1")
    write_samples(folder, "instruction", "output")
    columns = {"prompt": "instruction", "response": "output", "query": None}
    (folder / "data/dataset_info.json").write_text(
        json.dumps({"ours": {"file_name": "train.jsonl", "columns": columns}})
    )
    (stubs := folder / "site-packages").mkdir()
    for name in ("torchaudio", "kernels"):  # one is imported and not used, the other is too new
        (stubs / f"{name}.py").touch()
    settings = {"model_name_or_path": "../model", "dataset_dir": "../data", "dataset": "ours", "template": "default"}
    settings |= {"stage": "sft", "do_train": True, "finetuning_type": "lora", "lora_dropout": 0.1}
    line, files = documented("llamafactory-cli train"), {"x.yaml": yaml.dump(settings | SETTINGS | ON_CPUS)}
    check(line, torchrun(line), folder, files, [stubs, installed(*LLAMA_FACTORY), installed(*OLDER_HUB)])


def test_the_line_for_ms_swift_ends_as_without_coxless(folder, installed):
    write_samples(folder, "query", "response")
    settings = {"model": "../model", "model_type": "llama", "template": "default", "check_model": False}
    settings |= {"dataset": "../data/train.jsonl", "torch_dtype": "float32", "dataloader_num_workers": 0}
    line = documented("swift sft").replace("ARGS", options(settings | SETTINGS | ON_CPUS))
    check(line, torchrun(line), folder, path=[installed(*SWIFT), installed(*FOR_SWIFT), installed(*HTTPX)])
