"""Whatever happens to the files, a restart prints what Python alone has printed before that."""

import os
import shutil
from importlib.util import cache_from_source
from pathlib import Path

import pytest

pytestmark = pytest.mark.processes

PROJECT = {
    "work/train.py": """
        import importlib.util, inspect, multiprocessing, os, sys
        sys.path.append(os.path.abspath("work"))
        import library, editable, model, package.part, namespace.part
        try:
            import optional
        except ImportError:
            optional = None
        spec = importlib.util.spec_from_file_location("settings", "work/settings.py")
        spec.loader.exec_module(settings := importlib.util.module_from_spec(spec))

        def values():
            import late
            modules = library, editable, model, package, package.part, namespace.part, settings, late
            return "old", optional, __file__, [(each.value, each.__file__, type(each.__loader__)) for each in modules]

        if __name__ == "__main__":
            print(values(), inspect.getsource(values), inspect.getsource(model.fail))
            print(sys.argv, sys.path, __spec__ and __spec__.name, type(__loader__), sorted(globals()))
            for method in sys.argv[1:]:
                with multiprocessing.get_context(method).Pool(1) as pool:
                    print(pool.apply_async(values).get(60))
            model.fail("old")
        """,
    "work/model.py": "value = 'old'\ndef fail(why):\n    raise ValueError('old é')",
    "site/library.py": """
        import importlib.util, sys
        value = "installed"
        class Editable:
            def find_spec(name, path, target=None):
                if name == "editable":
                    return importlib.util.spec_from_file_location(name, "work/src/editable/__init__.py")
        sys.meta_path.append(Editable)
        """,
} | {
    f"work/{name}.py": "value = 'old'"
    for name in ("late", "settings", "package/__init__", "package/part", "namespace/part", "src/editable/__init__")
}
BOOTSTRAP = "-mcoxless.savepoints.trainers.bootstrap"


def edit():
    for file in Path("work").rglob("*.py"):
        file.write_text("\n\n" + file.read_text().replace("old", "new"))


def switch_branch():
    edit()
    shutil.rmtree("work/namespace")
    os.rename("work/package", "work/renamed")
    os.mkdir("work/model")
    for name in ("optional", "library", "model/__init__"):
        Path(f"work/{name}.py").write_text("value = 'new'")


def tear():
    for file in Path("work").rglob("*.py"):
        file.write_text("value = (")


def delete():
    shutil.rmtree("work")


@pytest.mark.long_after_first
@pytest.mark.parametrize(
    ("line", "change"),
    [
        (line, change)
        for line in ("work/train.py spawn", "./work/train.py forkserver", "-P work/train.py", "-m work.train spawn")
        for change in (switch_branch, tear, delete)
    ]
    + [(f"{BOOTSTRAP} work/train.py spawn", delete), (f"{BOOTSTRAP} -m work.train", switch_branch)],
)
def test_a_restart_and_its_workers_run_and_show_the_sources_of_the_first_start(starts, line, change, caplog):
    starts.write(PROJECT)
    expected = starts.plain(*line.removeprefix(BOOTSTRAP).split())
    assert expected[2].endswith("ValueError: old é\n")
    assert starts.start(*line.split()) == expected
    change()
    assert starts.start(*line.split()) == expected
    assert (starts.keeper.poll(), caplog.text.count("work/model.py has changed")) == ("", 1)


@pytest.mark.long
def test_the_fork_server_imports_the_script_once_for_all_workers_as_without_a_launcher(starts):
    script = """
        import multiprocessing, os, sys, model
        print("imported", model.value, __name__, sys.argv, flush=True)
        if __name__ == "__main__":
            for _ in range(3):
                (worker := multiprocessing.get_context("forkserver").Process(target=int)).start()
                worker.join()
        """
    starts.write({"work/train.py": script, "work/model.py": "value = 'old'"})
    expected = starts.plain("work/train.py", "x")
    assert expected[1].count("imported old") == 2
    assert starts.start("work/train.py", "x") == expected
    edit()
    assert starts.start("work/train.py", "x") == expected


@pytest.mark.long
def test_a_worker_imports_the_saved_script_itself_if_it_has_failed_in_the_fork_server(starts):
    script = """
        import multiprocessing, os
        if __name__ != "__main__" and not os.path.exists("failed"):
            open("failed", "w").close()
            raise ImportError
        def work():
            print("old")
        if __name__ == "__main__":
            (worker := multiprocessing.get_context("forkserver").Process(target=work)).start()
            worker.join()
            os.remove("failed")
        """
    starts.write({"work/train.py": script})
    assert starts.start("work/train.py") == starts.plain("work/train.py") == (0, "old\n", "")
    edit()
    assert starts.start("work/train.py") == (0, "old\n", "")


@pytest.mark.long
def test_a_new_launch_takes_an_edit_that_pythons_cache_misses_and_a_restart_does_not(starts):
    starts.write({"train.py": "import model; print(model.value)", "model.py": "value = 1"})
    os.utime("model.py", (1000.1, 1000.1))
    starts.start("train.py")
    os.utime(next(Path("__pycache__").iterdir()), (1000.2, 1000.2))
    starts.write({"model.py": "value = 2"})
    os.utime("model.py", (1000.3, 1000.3))
    assert starts.plain("train.py")[1] == starts.start("train.py")[1] == "1\n"
    starts.end_launch()
    assert starts.start("train.py")[1] == starts.start("train.py")[1] == "2\n"


@pytest.mark.long
def test_a_module_that_the_set_up_generates_is_that_of_the_present_start(starts):
    script = "import os, sys; os.system(f'echo value = {sys.argv[1]} > made.py'); import made; print(made.value)"
    starts.write({"train.py": script})
    assert [starts.start("train.py", each)[1] for each in "12"] == ["1\n", "2\n"]


@pytest.mark.long
def test_a_reload_takes_the_edit(starts):
    script = "import importlib, os, knob; os.system('echo value = 22 > knob.py'); print(importlib.reload(knob).value)"
    starts.write({"train.py": script, "knob.py": "value = 1"})
    assert starts.start("train.py")[1] == "22\n"


@pytest.mark.long
def test_a_link_to_the_next_release_does_not_move_the_job(starts):
    starts.write({f"{each}/train.py": "import model" for each in "ab"} | {"a/model.py": "print(1)", "b/model.py": ""})
    for release in "ab":
        os.symlink(release, "current")
        assert starts.start("current/train.py") == (0, "1\n", "")
        os.remove("current")


@pytest.mark.long
def test_a_package_that_was_installed_anew_is_named(starts, caplog):
    for version in ("1", "22"):
        starts.write({"site/library.py": version})
        starts.start("-c", "import library")
    starts.keeper.poll()
    assert [each.split(" during")[0] for each in caplog.messages] == ["library was installed anew"]


def test_a_loader_that_decodes_its_file_and_a_worker_of_another_python_are_left_alone(starts):
    script = """
        import codecs, multiprocessing.spawn
        from importlib.machinery import SourceFileLoader

        class Decoding(SourceFileLoader):
            def get_data(self, path):
                return codecs.decode(super().get_data(path).decode(), "rot13").encode() if path == self.path else b""

        exec(Decoding("secret", "secret.rot").get_code(fullname="secret"))
        multiprocessing.set_executable("/other/python")
        print([key for key in multiprocessing.spawn.get_preparation_data("worker") if "COXLESS" in key])
    """
    starts.write({"train.py": script, cache_from_source("secret.rot"): "", "secret.rot": "cevag(1)"})
    os.utime(cache_from_source("secret.rot"), (os.path.getmtime("secret.rot") - 0.5,) * 2)  # so it may be stale
    assert starts.start("-B", "train.py")[:2] == (0, "1\n[]\n")
