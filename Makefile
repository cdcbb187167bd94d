# Needs Python 3.13, 3.14 or 3.15, and make; everything else is installed into .venv.

# The path of the first Python that runs, among the versions in the argument. pyenv's commands exist
# for inactive versions too, and follow .python-version in this folder, so each is also tried outside.
find_python = $(shell for version in $(1); do for folder in . /; do \
	(cd $$folder && python$$version -c "import sys; print(sys.executable)") 2>/dev/null && exit; \
	done; done)
PYTHON ?= $(call find_python,$(shell cat .python-version) 3.15 3.13)
# Where PyTorch comes from on x86 Linux without an NVIDIA GPU; empty: from pip's own index, with CUDA.
TORCH_CPU_INDEX ?= https://download.pytorch.org/whl/cpu
SCRIPTS := $(if $(filter Windows_NT,$(OS)),Scripts,bin)
BIN := .venv/$(SCRIPTS)
STAMP := .venv/installed
FAST := tests/unit/cli tests/unit/codecs tests/unit/config tests/unit/numerics tests/unit/optim \
	tests/unit/planning tests/unit/preflight tests/unit/protocol tests/unit/shipping \
	tests/unit/test_doctests.py tests/link/test_golden.py
PRODUCT := hierfl clients cloud deploy edge examples
# The short benchmarks; benchmarks/README.md describes the others.
BENCHMARKS := speed.step speed.vote speed.demo flower_apps.engine

export FLWR_TELEMETRY_ENABLED := 0
unexport PYTHONDONTWRITEBYTECODE   # otherwise each process compiles all modules again

# Installs packages into an environment: PyTorch with pip, which uses the index that the user has
# configured (for example, one of CPU builds), and the others with uv, which is ten times as fast but
# does not read pip's settings. If uv fails, pip installs them. Before that, the script installs
# PyTorch's CPU build where that is the better one.
# Arguments: the environment, the packages, the constraints file.
define install
$(1)/$(SCRIPTS)/python scripts/install_cpu_torch.py '$(TORCH_CPU_INDEX)' $(3)
$(1)/$(SCRIPTS)/python -m pip install -qq --no-compile --disable-pip-version-check \
	  torch torchvision uv -c $(3)
$(1)/$(SCRIPTS)/uv pip install -q --python $(1)/$(SCRIPTS)/python $(2) -c $(3) \
	  || $(1)/$(SCRIPTS)/python -m pip install -qq --disable-pip-version-check $(2) -c $(3)
endef

# The version of Python for `make test-python`, and its environment.
OTHER_PYTHON ?= 3.15
OTHER_ENV := .venv/python-$(OTHER_PYTHON)
README_TEST := "tests/manual/test_pages.py::test_the_commands_of_a_manual_page_run[typed-README]"

# The medium and slow tests that guard the federation, which `.ci/run` runs for every change.
# The longest files come first. The message of a gibibyte is left to `make test-slow`.
FEDERATION_TESTS := tests/system/test_engine_faults.py tests/truth/test_pairs.py tests/simulator \
	tests/system/test_same_as_flower.py tests/system/test_failover.py tests/system/test_faults.py \
	tests/system/test_replay.py tests/system/test_kill_table.py tests/unit/test_pinned_hashes.py \
	tests/link tests/released/test_stored_data.py \
	-k "(not test_stored_data.py or first_release or last_release) and not gibibyte"

PLATFORM_TESTS := tests/unit/numerics tests/unit/codecs tests/link/test_contract.py \
	tests/link/test_step_contract.py tests/link/test_golden.py

SLOW_PACKAGES := -e '.[pretrained,onnx]' keras peft 'flwr[simulation]'

# See tests/support/suite/effort.py.
RANDOMIZED := $(shell grep -rlE --include='test_*.py' 'from (tests.support.suite.effort|hypothesis) ' tests)

# The marks are described in pyproject.toml.
QUICK := not (medium or slow or containers)
SLOW := (medium or slow) and not (thorough or schedules or containers)
# In their own order, the short unit tests come last, so that no long file runs alone at the end.
BY_FILE := --dist loadfile --no-loadscope-reorder
# Lists each test that was skipped or has failed, with the reason. Failures come last, so that the
# end of a log names them.
REPORT := -rsfE
# Goes on where it was interrupted; delete the file in build to begin anew.
RESUMED_PYTEST = $(BIN)/python -m pytest -ra -p tests.support.suite.progress --progress=build/$@.passed

.PHONY: demo test pytest test-federation test-slow test-thorough test-schedules test-platform \
	test-python test-python-readme test-python-quick \
	test-lowest test-newest test-macos test-containers test-slurm test-windows \
	release-check constraints check lint lint-systems docs pictures coverage bench bench-peers \
	proto clean

demo: $(STAMP)
	$(BIN)/hierfl data get fashion-mnist
	$(BIN)/hierfl run examples/demo.yaml

test: $(STAMP)
	@$(MAKE) --no-print-directory -j2 lint pytest

pytest: $(STAMP)
	$(BIN)/python -m pytest $(REPORT) -m "$(QUICK)" -n 2 $(BY_FILE)

# On another version of Python: the README's commands, and the quick tests. The first ones are seldom
# busy on more than one core, so both run side by side. FOLDERS limits the tests to some folders.
test-python: $(OTHER_ENV)/installed
	@$(MAKE) --no-print-directory -j2 -O test-python-readme test-python-quick

test-python-readme:
	$(OTHER_ENV)/bin/python -m pytest $(REPORT) $(README_TEST)

test-python-quick:
	$(OTHER_ENV)/bin/python -m pytest $(REPORT) -m "$(QUICK)" -n 2 $(BY_FILE) $(FOLDERS)

# An environment with this machine's Python of that version, or else with conda-forge's.
.venv/python-%/installed: pyproject.toml constraints.txt $(STAMP)
	@echo "installing into $(@D)"
	@test -x $(@D)/bin/python || $(if $(call find_python,$*),"$(call find_python,$*)" -m venv $(@D), \
	  micromamba create -qy -p "$(CURDIR)/$(@D)" -c conda-forge python=$* pip)
	@$(@D)/bin/python scripts/install_cpu_torch.py '$(TORCH_CPU_INDEX)' constraints.txt
	@$(BIN)/uv pip install -q --python $(@D)/bin/python -e '.[dev]' -c constraints.txt \
	  || $(@D)/bin/python -m pip install -qq --disable-pip-version-check -e '.[dev]' -c constraints.txt
	@touch $@

# Before a commit: style, types, import contracts, and the tests that take a minute.
check: lint
	$(BIN)/python -m pytest -m "$(QUICK)" -n 2 $(FAST)

coverage: $(STAMP)
	$(BIN)/python -m pytest -m "$(QUICK)" -n 2 $(BY_FILE) --cov

# Three tests at a time, even on two cores: many wait for processes and timeouts.
test-federation: .venv/extras-installed
	$(BIN)/python -m pytest $(REPORT) -p tests.support.suite.progress -m "$(SLOW)" -n 3 $(BY_FILE) \
	  $(FEDERATION_TESTS)

# Every test beside the quick ones that needs no container, cluster or second environment.
test-slow: .venv/extras-installed lint-systems
	$(BIN)/hierfl data get fashion-mnist
	$(RESUMED_PYTEST) -m "$(SLOW)" -n 3 $(BY_FILE)

# The remaining cases of the large grids, and eight times the random cases.
test-thorough: .venv/extras-installed
	$(BIN)/hierfl data get fashion-mnist
	$(RESUMED_PYTEST) -m "thorough and not containers" -n 2 $(BY_FILE)
	HIERFL_THOROUGH=1 $(BIN)/python -m pytest -n 2 $(BY_FILE) $(RANDOMIZED)

# The simulator's 10,000 schedules of faults.
test-schedules: $(STAMP)
	$(RESUMED_PYTEST) -m schedules -n auto tests/simulator

# A short check of this system, also on macOS and Windows: arithmetic, the link, and a real run.
test-platform: $(STAMP)
	$(BIN)/python -m pytest -m "$(QUICK)" $(PLATFORM_TESTS)
	$(BIN)/hierfl run --set data.dataset=digits --set algorithm.rounds=3

.venv/extras-installed: $(STAMP)
	@$(call install,.venv,$(SLOW_PACKAGES),constraints.txt)
	@touch $@

# The tests with the lowest versions that pyproject.toml allows, and with the newest that there are.
# If some fail, the packages that cause it are named.
test-lowest test-newest: test-%: .venv/%/installed
	.venv/$*/bin/python -m pytest -m "not slow and not containers" -n 3 --dist loadfile \
	  || .venv/$*/bin/python -m tests.support.suite.culprits

.venv/lowest/installed: pyproject.toml $(STAMP)
	@test -x .venv/lowest/bin/python || "$(PYTHON)" -m venv .venv/lowest
	@$(BIN)/uv pip compile -q --resolution lowest-direct --extra dev pyproject.toml \
	  -o .venv/lowest/constraints.txt
	@$(call install,.venv/lowest,-e '.[dev]',.venv/lowest/constraints.txt)
	@touch $@

.PHONY: .venv/newest/installed   # tomorrow there are newer ones
.venv/newest/installed: $(STAMP)
	@test -x .venv/newest/bin/python || "$(PYTHON)" -m venv .venv/newest
	@$(BIN)/uv pip install -q --upgrade --python .venv/newest/bin/python -e '.[dev]'

# The system tests, with commands that lack what macOS lacks.
test-macos: $(STAMP)
	$(BIN)/python -m pytest -m slow tests/system/test_macos.py
	HIERFL_TEST_MACOS=1 $(BIN)/python -m pytest -m "not slow and not containers" tests/system \
	  --ignore tests/system/test_testbed.py

# The demo in real containers, with each engine that is here: podman or Docker; as root, with iptables.
test-containers: $(STAMP)
	$(BIN)/python -m pip install -qq podman-compose -c constraints.txt
	$(BIN)/hierfl data get fashion-mnist
	$(BIN)/python -m pytest -ra -m containers tests/system/test_containers.py \
		tests/system/test_arm64.py tests/system/test_deployed_app.py

# Jobs on a Slurm that is there for tests; tests/README.md says what it needs.
test-slurm: $(STAMP)
	$(BIN)/hierfl data get fashion-mnist
	HIERFL_TEST_SLURM=1 $(BIN)/python -m pytest tests/system/test_slurm.py

# Nodes and runs on Windows; tests/README.md says what WINDOWS_PYTHON is.
test-windows: $(STAMP)
	$(BIN)/python -m pytest -ra tests/system/test_windows.py

# Builds the wheel and the sdist, and installs them in empty environments with each extra. Needs a
# package index.
release-check: $(STAMP)
	$(BIN)/python -m pip install -qq build -c constraints.txt
	$(BIN)/python -m tests.system.release

# Pins the latest release of each library that the others allow. Needs a package index.
constraints: $(STAMP)
	$(BIN)/python scripts/renew_constraints.py

# The site, in build/site; a warning is an error.
docs: $(STAMP)
	$(BIN)/python -m pip install -qq -e '.[docs]' -c constraints.txt
	NO_MKDOCS_2_WARNING=1 $(BIN)/python -m mkdocs build --strict --quiet

# The manual's pictures, from real runs; NAMES chooses some of them.
pictures: $(STAMP)
	$(BIN)/hierfl data get fashion-mnist
	$(BIN)/python -m scripts.make_pictures $(NAMES)

lint: $(STAMP)
	$(BIN)/ruff check .
	$(BIN)/ruff check --preview --select PLW1514 $(PRODUCT)   # on Windows, text is not UTF-8
	$(BIN)/ruff format --check --quiet .
	$(BIN)/shellcheck --external-sources --source-path=SCRIPTDIR deploy/ssh/scripts/*.sh
	$(BIN)/mypy
	$(BIN)/lint-imports --no-logo

lint-systems: $(STAMP)
	@set -e; for system in win32 darwin; do echo "mypy for $$system"; \
	  $(BIN)/mypy --config-file=.ci/other-systems.ini --platform $$system \
	    --cache-dir .mypy_cache/$$system hierfl; done

bench: $(STAMP)
	@set -e; for name in $(BENCHMARKS); do $(BIN)/python -m benchmarks.$$name; done

# Comparison with other frameworks, each in its own environment.
bench-peers: $(STAMP) build/peers/nvflare/installed
	$(BIN)/python -m benchmarks.flower_apps.peers --nvflare build/peers/nvflare/bin/python
	$(BIN)/python -m benchmarks.flower_apps.peer_trees --nvflare build/peers/nvflare/bin/python

build/peers/nvflare/installed:
	@test -x build/peers/nvflare/bin/python || "$(PYTHON)" -m venv build/peers/nvflare
	@build/peers/nvflare/bin/python -m pip install -qq --disable-pip-version-check nvflare==2.9.0
	@touch $@

proto: $(STAMP)
	$(BIN)/python -m pip install -qq grpcio-tools -c constraints.txt
	cd hierfl/link && ../../$(BIN)/python -m grpc_tools.protoc -I. --python_out=. --pyi_out=. link.proto
	$(BIN)/python -m grpc_tools.protoc -I. --python_out=. --pyi_out=. hierfl/flower/classic/classic.proto

clean:
	rm -rf .venv build dist .mypy_cache .pytest_cache .ruff_cache .hypothesis .import_linter_cache .coverage
	find . -name __pycache__ -type d -prune -exec rm -rf {} +

$(STAMP): pyproject.toml constraints.txt
	@echo "installing into .venv (a minute or more the first time)"
	$(if $(PYTHON)$(wildcard $(BIN)/python),,$(error hierfl needs Python 3.13, 3.14 or 3.15: install \
	  one, or say where it is with `make PYTHON=/path/to/python`))
	@$(BIN)/python -m pip --version >/dev/null 2>&1 || "$(PYTHON)" -m venv .venv
	@$(BIN)/python -c 'import sys; sys.version_info >= (3, 13) or sys.exit( \
	  ".venv has a Python older than 3.13. Remove that folder, and run make again.")'
	@$(call install,.venv,-e '.[dev]',constraints.txt)
	@touch $@
