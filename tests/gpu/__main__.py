"""Runs the tests of tests/gpu on this machine's GPUs or on the stand-in, and ends with a short report.

Exit code: 0 no test has failed, 1 one has, or none could run, 2 wrong usage.
"""

import argparse
import os
import platform
import re
import shutil
import subprocess
import sys
import time
from pathlib import Path

import torch
from bench import command_line, provenance

from tests.gpu.install import VERSIONS, install
from tests.gpu.jobs import ROOT
from tests.gpu.report import render
from tests.gpu.stand_in import build

OUT = ROOT / "out/gpu"
SECONDS = 450
"""On real GPUs, the jobs that have not ended by then fail, so that a run ends within 8 minutes."""
_LIBRARIES = """
import torch
print(f"CUDA {torch.version.cuda} and NCCL {'.'.join(map(str, torch.cuda.nccl.version()))}")
"""


def real_devices():
    if not torch.cuda.is_available():
        sys.exit(
            f"The GPU tests need a CUDA device, and torch {torch.__version__} finds none. "
            "`make test-long AREA=platforms/gpu` runs them on a stand-in, for which it installs 6 GB."
        )
    found = f"{torch.cuda.device_count()} x {torch.cuda.get_device_name()}"
    if not shutil.which("nvidia-smi"):
        return found
    return f"{found}, driver {subprocess.getoutput('nvidia-smi -i 0 --query-gpu=driver_version --format=csv,noheader')}"


def run(version, devices, given, stand_in=""):
    """Run the tests, on real GPUs side by side. Return pytest's exit code, and the report."""
    heading = re.sub(r"torch \S+, ", "", provenance(command_line("tests.gpu")))  # the jobs may have another one
    junit, began = given.out / f"junit-{version}.xml", time.monotonic()
    command = [sys.executable, "-m", "pytest", "tests/gpu", "-vv", "-rfE", "--tb=short", f"--junitxml={junit}"]
    command += ["-o", "junit_logging=system-out", "-k", given.k, "--durations=0", "--durations-min=5"]
    command += ["--show-capture=no"]  # the logs are in files
    variables = os.environ | {"COXLESS_STAND_IN": str(stand_in), "COXLESS_GPU_LOGS": str(given.out / "logs")}
    if not stand_in:
        command += ["-n", str(given.jobs), "--dist", "loadgroup", "--no-loadscope-reorder"]
        variables["COXLESS_GPU_END"] = str(time.time() + given.seconds)
    variables.pop("PYTHONDONTWRITEBYTECODE", None)  # or each rank would compile torch anew
    junit.unlink(missing_ok=True)
    code = subprocess.run(command, cwd=ROOT, env=variables).returncode
    if code not in (0, 1) or not junit.exists():
        sys.exit(f"pytest has selected no test, or has not run them all (exit code {code}), so there is no report.")
    libraries = subprocess.check_output([stand_in or sys.executable, "-c", _LIBRARIES], text=True).strip()
    details = f"**torch {version}** for {libraries}, on {devices}: {(time.monotonic() - began) / 60:.1f} min"
    report = f"{heading}.\n{details}.\n\n{render(junit.read_text(encoding='utf-8'))}\n"
    if not given.k:  # for `make pages`
        (ROOT / "out/bench").mkdir(parents=True, exist_ok=True)
        name = f"gpu-torch-{version}.md" if stand_in else "gpu-tests.md"
        (ROOT / "out/bench" / name).write_text(report, encoding="utf-8")
    return code, report


def run_on_stand_in(version, given):
    if platform.system() != "Linux" or not (shutil.which("g++") and shutil.which("make")):
        sys.exit("The stand-in needs Linux, g++ and make. On Debian: apt-get install g++ make")
    try:
        python = install(version)
    except subprocess.CalledProcessError:
        sys.exit(f"pip could not install torch {version}. Its error is above; the same command tries again.")
    print("Compiling what has changed in the stand-in.", flush=True)
    build(python, OUT)
    return run(version, "the stand-in", given, python)


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.gpu", description=__doc__)
    parser.add_argument("--stand-in", nargs="*", choices=VERSIONS, help="use no GPU, and these torches (the newest)")
    parser.add_argument("-k", default="", metavar="EXPRESSION", help="only these tests, as with pytest")
    jobs = max(1, len(os.sched_getaffinity(0)) * 2 // 3)
    parser.add_argument("--jobs", type=int, default=jobs, help="on real GPUs, how many run side by side (%(default)s)")
    parser.add_argument("--seconds", type=float, default=SECONDS, help="on real GPUs, end all jobs then (%(default)s)")
    parser.add_argument("--out", type=Path, default=OUT, help="the folder for the report and the logs (out/gpu)")
    given = parser.parse_args()
    given.out = given.out.absolute()
    (given.out / "report.md").unlink(missing_ok=True)
    for old in given.out.glob("logs/*.txt"):
        old.unlink()
    if given.stand_in is None:
        ended = [run(torch.__version__, real_devices(), given)]
    else:
        ended = [run_on_stand_in(version, given) for version in given.stand_in or VERSIONS[-1:]]
    codes, reports = zip(*ended, strict=True)
    (given.out / "report.md").write_text("\n".join(reports), encoding="utf-8")
    print("", *reports, f"This report is in {given.out / 'report.md'}.", sep="\n")
    if any(codes):
        print(f"The failures are in {given.out / 'junit-*.xml'}, and the log of each job is in {given.out / 'logs'}.")
    return max(codes)


if __name__ == "__main__":
    sys.exit(main())
