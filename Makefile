# Two commands do everything: `make demo` and `make test`.
# Every target first installs what it needs, into .venv inside this checkout.

PYTHON ?= python3
VENV := .venv
BIN := $(VENV)/bin
JOBS ?= 2
# One more than the cores, because many tests wait for a process or a time-out.
WORKERS ?= $(shell expr $(JOBS) + 1)
# tests/campaigns/parts.py lists the parts of the campaigns, with their sizes.
# Python warns if the path of its environment contains "..".
CAMPAIGN = cd tests && exec "$(abspath $(BIN))/python" -m campaigns.runner --jobs $(JOBS)
PYTEST = $(BIN)/python -m pytest -n $(WORKERS) --dist worksteal $(if $(REQUIRE_TOOLS),--require-tools)
# TESTS="tests/wire tests/cli" runs all tests of these files, slow or not, with any of the targets.
FAST = $(or $(TESTS),-m 'not slow')
CHECK_PYTHON = $(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 15))' 2>/dev/null || { \
	found=$$($(PYTHON) --version 2>&1) || found='not found'; \
	echo "Cursus needs Python 3.15 or later, but $(PYTHON) is $$found." >&2; \
	echo 'Name another one, for example: make $(MAKECMDGOALS) PYTHON=python3.15' >&2; \
	echo 'docs/installation.md says how to get one.' >&2; exit 1; }

.PHONY: setup demo browse test quick test-slow test-full test-server test-image test-kubernetes next-datasette coverage mutants test-deps lint docs site campaigns flips live-copy fuzz incidents crash simulate programs soak busy survive deployments bench dependencies clean

# Two runs of pip must not change one environment at the same time.
.NOTPARALLEL:

# Most modules of the dependencies are never imported. So pip compiles none, and Python caches those
# that a command uses.
demo browse: export PIP_COMPILE = 0
demo browse: export PYTHONDONTWRITEBYTECODE =

# Everything that developers need.
setup: $(VENV)/.ready

$(VENV)/.ready: pyproject.toml constraints.txt | $(BIN)/pip
	@$(BIN)/python tools/install.py 'Cursus and all development tools' --editable '.[test]'
	@touch $@ $(VENV)/.ready-for-demo $(VENV)/.ready-for-browse

$(VENV)/.ready-for-demo: pyproject.toml constraints.txt | $(BIN)/pip
	@$(BIN)/python tools/install.py 'Cursus and pytest' --editable . pytest
	@touch $@

$(VENV)/.ready-for-browse: pyproject.toml constraints.txt | $(BIN)/pip
	@$(BIN)/python tools/install.py 'Cursus and Datasette' --editable '.[serve]'
	@touch $@

# Only the first target creates the environment, so later ones need no PYTHON=.
%/bin/pip:
	@$(CHECK_PYTHON)
	@echo 'Creating a virtual environment in $*.' >&2
	@$(PYTHON) -m venv $*

demo: $(VENV)/.ready-for-demo
	@$(BIN)/python tools/demo.py

# The same captures to click through: make browse CASE=offset-goes-backwards PORT=8002
browse: $(VENV)/.ready-for-browse
	@$(BIN)/python tools/browse.py $(CASE) $(if $(PORT),--port $(PORT))

# Ruff and mypy run beside the tests that are not slow, and print their result after them.
test: setup
	@log=$$(mktemp); $(MAKE) --no-print-directory lint >$$log 2>&1 & lint=$$!; \
		trap 'rm -f $$log' EXIT; trap 'kill $$lint; exit 130' INT TERM; \
		$(PYTEST) $(FAST); tests=$$?; wait $$lint; lint=$$?; cat $$log; \
		test $$tests -eq 0 && test $$lint -eq 0

# `make test` without ruff and mypy.
quick: setup
	@$(PYTEST) $(FAST)

# The other tests. Some need the system packages of `make test-deps`.
test-slow: next-datasette
	@$(PYTEST) $(or $(TESTS),-m slow)

# Ruff, mypy and all tests, with every case of those of which the other targets run a sample.
test-full: next-datasette lint
	@$(PYTEST) --full-size $(TESTS)

# Lets a real fsync fail on loop devices. Then boots Debian in qemu, follows deploy/README.md under
# systemd, restores a live copy after 20 power cuts, and checks 200 power cuts each on ext4 and XFS.
# It needs root on Debian 12 (x86-64) and micromamba, but no KVM.
# The parts are fsync, systemd, live, ext4 and xfs:
# PARTS="fsync xfs" runs only these, and STATES=1000 takes more power cuts (a tenth of them in live).
test-server: setup test-kubernetes
	@{ command -v qemu-system-x86_64 && command -v mmdebstrap && command -v mkfs.ext4 && \
		command -v mkfs.xfs; } >/dev/null || { apt-get -qq update && DEBIAN_FRONTEND=noninteractive \
		apt-get -qq install -y --no-install-recommends qemu-system-x86 mmdebstrap e2fsprogs xfsprogs; }
	@cd tests && exec "$(abspath $(BIN))/python" -m campaigns.server \
		$(if $(STATES),--states $(STATES)) $(PARTS)

# Builds deploy/Dockerfile, and runs it as deploy/README.md says, with users and TLS. It needs
# root on Debian 12, but no daemon and no registry of images, and keeps a cache in build/image.
# ENGINE=docker uses Docker and the real base image instead. DOCKERFILE=PATH builds another file.
test-image: | $(BIN)/pip
	@test "$$(id -u)" = 0 || { echo 'make test-image needs root, to give files to other groups.' >&2; exit 1; }
	@test "$(ENGINE)" = docker || { command -v buildah && command -v mmdebstrap && command -v bwrap && \
		command -v pgrep; } >/dev/null || { apt-get -qq update && DEBIAN_FRONTEND=noninteractive \
		apt-get -qq install -y --no-install-recommends buildah mmdebstrap bubblewrap procps; }
	@cd tests && exec "$(abspath $(BIN))/python" -m campaigns.image \
		$(or $(ENGINE),buildah) "$(or $(DOCKERFILE),deploy/Dockerfile)"

# Compares the Kubernetes files with the API's schemas. These are large, so they have their own environment.
test-kubernetes: $(VENV)/kubernetes/.ready
	@$(VENV)/kubernetes/bin/kubernetes-validate --strict deploy/kubernetes*.yaml

$(VENV)/kubernetes/.ready: constraints.txt | $(VENV)/kubernetes/bin/pip
	@$(VENV)/kubernetes/bin/python tools/install.py 'the schemas of Kubernetes' kubernetes-validate
	@touch $@

# A pre-release of Datasette shows the pages too. If it cannot be installed, its test is skipped.
next-datasette: NEXT_DATASETTE := 1.0a49
next-datasette: setup
	@test -d $(VENV)/next/datasette-$(NEXT_DATASETTE).dist-info || { rm -rf $(VENV)/next; \
		$(BIN)/python -m pip install --quiet --disable-pip-version-check --only-binary :all: \
		--target $(VENV)/next datasette==$(NEXT_DATASETTE) || rm -rf $(VENV)/next; }

# Which lines `make quick` runs. There is no threshold, and a test that fails while it is traced
# does not stop the report. The tracer slows every start of Python, so it has its own environment.
coverage: TRACED := $(VENV)/traced
coverage:
	@$(MAKE) --no-print-directory setup VENV=$(TRACED)
	@$(TRACED)/bin/python tools/install.py 'the tracer' coverage
	@$(TRACED)/bin/coverage erase
	-@$(TRACED)/bin/coverage run -m pytest -n $(WORKERS) --dist worksteal $(FAST)
	@$(TRACED)/bin/coverage combine --quiet
	@$(TRACED)/bin/coverage html --directory build/coverage/html
	@echo "$$($(TRACED)/bin/coverage report --format total) % of the lines ran."

# How many of 100 wrong conditions and deleted calls the fast tests catch, in a copy of the checkout.
# MUTANTS="--seed 2 --count 200" draws others, MUTANTS="--since main" draws from new code,
# MUTANTS=--syncs deletes each sync in turn, and MUTANTS=--help lists the options.
mutants: MUTATING := $(abspath $(VENV))/mutants
mutants:
	@$(MAKE) --no-print-directory setup VENV=$(MUTATING)
	@# One of its dependencies, in pure Python, has no wheel.
	@PIP_ONLY_BINARY=:none: $(MUTATING)/bin/python tools/install.py 'Cosmic Ray' cosmic-ray coverage
	@rm -rf build/mutants && mkdir -p build/mutants
	@cp -a $(filter-out build,$(wildcard *)) build/mutants
	@cd build/mutants && PYTHONPATH="$$PWD:$$PWD/tools" $(MUTATING)/bin/python -u -m mutants $(MUTANTS)

# System packages for Debian, as root. strace proves that nothing is written below a log directory,
# Chromium walks through the pages, nginx is their proxy, promtool checks the alert rules, restic
# copies backups, and bubblewrap and bindfs imitate containers and shares. Without them, `make test-slow`
# skips these tests and says so. Only the programs of nginx and promtool are taken from their packages,
# which would start servers.
test-deps:
	@{ command -v strace && command -v chromium; } >/dev/null || { apt-get -qq update && \
		DEBIAN_FRONTEND=noninteractive apt-get -qq install -y --no-install-recommends \
		strace chromium; }
	@{ command -v bsdtar && command -v zstd && command -v xz && command -v restic; } >/dev/null || { \
		apt-get -qq update && DEBIAN_FRONTEND=noninteractive apt-get -qq install -y \
		--no-install-recommends tar libarchive-tools zstd xz-utils restic; }
	@{ command -v bwrap && command -v bindfs && command -v ip && test -x /sbin/debugfs; } >/dev/null || { \
		apt-get -qq update && DEBIAN_FRONTEND=noninteractive apt-get -qq install -y --no-install-recommends \
		bubblewrap bindfs e2fsprogs iproute2; }
	@command -v promtool >/dev/null || { work=$$(mktemp -d) && cd $$work && apt-get -qq update && \
		apt-get -qq -o APT::Sandbox::User=root download prometheus && dpkg-deb -x *.deb . && \
		install usr/bin/promtool /usr/local/bin && rm -r $$work; }
	@command -v nginx >/dev/null || { work=$$(mktemp -d) && cd $$work && apt-get -qq update && \
		apt-get -qq -o APT::Sandbox::User=root download nginx && dpkg-deb -x *.deb . && \
		install usr/sbin/nginx /usr/local/bin && rm -r $$work; }

lint: setup
	@$(BIN)/ruff check .
	@$(BIN)/ruff format --check .
	@$(BIN)/mypy

# Generate the reference pages in docs/. A test fails when they are out of date.
docs: setup
	@$(BIN)/python tools/generate_docs.py

# The manual as a site with navigation and search. A broken link fails the build. The generator has
# an environment of its own, which nothing else needs.
site: $(VENV)/site/.ready
	@NO_MKDOCS_2_WARNING=1 $(VENV)/site/bin/mkdocs build
	@echo "To read it, run: $(PYTHON) -m http.server --bind 127.0.0.1 --directory build/site"

$(VENV)/site/.ready: constraints.txt | $(VENV)/site/bin/pip
	@$(VENV)/site/bin/python tools/install.py MkDocs mkdocs mkdocs-material
	@touch $@

# A sample of every long campaign below. It prints its seed, and SEED=7 sets it.
# PARTS="incidents fuzz/bytes" runs only these. Every campaign runs all its parts, and ends with the
# command that repeats each failure. docs/testing.md has the durations.
campaigns: setup
	@$(CAMPAIGN) --sample $(if $(SEED),--seed $(SEED)) $(PARTS)

# 1,000 flipped bits and 200 zeroed or stale sectors in the logs of a real broker.
flips: setup
	@$(CAMPAIGN) flips

# 1,000 seeds of updates of a live copy, between ordinary work, accidents and repairs.
live-copy: setup
	@$(CAMPAIGN) live-copy

# A million mutations of log directories, and a hundred thousand directories whose parts
# contradict each other. CONTRADICTIONS=N starts another number of them.
fuzz: setup
	@$(CAMPAIGN) fuzz --options="$(if $(CONTRADICTIONS),--contradictions $(CONTRADICTIONS))"

# The salvage of 2,000 directories after accidents, and the verdict's advice for 500 of them and
# for 500 with two backups. Then 300 of which half restart before the verdict, 300 seeds with pairs
# of accidents, and what a bank sees after two incidents: 300 times, and 300 times with files of
# other histories.
incidents: setup
	@$(CAMPAIGN) incidents

# Ratios inside one run on this machine. BENCH="scan --runs 3 --json" picks and shapes.
bench: setup
	@$(BIN)/python -m bench $(BENCH)

# A hundred thousand disk states that a crash could leave, each started and held
# to the invariants of tests/campaigns/crash/harness.py. With FAULTS=8 the disk fails
# instead, at every operation of the named workloads and of eight random ones.
crash: setup
	@$(CAMPAIGN) $(if $(FAULTS),crash/faults --options="--faults $(FAULTS)",crash/states crash/repair crash/rebuild)

# A broker and its clients on virtual time, with power cuts and failing disks: 10,000 seeds.
# MINUTES=60 runs for an hour, SEEDS=500 FROM=1000 runs a range, and SEED=1234 repeats
# one seed. ENGINE=1 runs only the storage engine, BANK=1 transactions and event streams,
# BACKUPS=1 backups beside them, and HANDOVERS=1 a group whose members come, go and fail.
simulate: setup
	@$(CAMPAIGN) simulate/$(or $(if $(HANDOVERS),handovers),$(if $(BACKUPS),backups),$(if $(BANK),bank),$(if $(ENGINE),engine),broker) \
		--options="$(strip $(if $(MINUTES),--minutes $(MINUTES)) $(if $(SEED),--seed $(SEED)) \
		$(if $(SEEDS),--seeds $(SEEDS)) $(if $(FROM),--from $(FROM)))"

# 5,000 generated programs as real processes, and 20,000 against the simulated broker.
# PROGRAMS=250 SEED=7 runs fewer of each.
programs: setup
	@$(CAMPAIGN) programs \
		--options="$(if $(PROGRAMS),--programs $(PROGRAMS)) $(if $(SEED),--seed $(SEED))"

# Kill a storage engine 200 times and a broker 20 times, under load; then 15 minutes of mixed load
# over TLS. With MINUTES=60 every command looks at a broker at work for so long
# instead, and says how often it was certain.
soak: setup
	@$(CAMPAIGN) $(if $(MINUTES),beside-a-broker --options="--minutes $(MINUTES)",soak)

# Every command and the nightly run beside a busy broker with 150 partitions, healthy and damaged.
# Then 200 kills of the command that keeps a live copy of it, and 20 restores of that copy.
busy: setup
	@$(CAMPAIGN) busy

# Producers and groups beside a broker that restarts twenty times, with fifty members that come
# and go, and a handler that takes a minute.
survive: setup
	@$(CAMPAIGN) survive

# The guide's workers as real processes, through scaling, rolling deployments and a restart of the
# broker. BASELINE_PYTHON, the interpreter of an earlier release, compares the pauses with its own.
deployments: setup
	@$(CAMPAIGN) deployments

# A smoke test with the lowest dependencies that pyproject.toml permits, and with the newest.
dependencies:
	@$(CHECK_PYTHON)
	@$(PYTHON) tools/try_dependencies.py lowest
	@$(PYTHON) tools/try_dependencies.py newest

clean:
	rm -rf $(VENV) build dist *.egg-info .mypy_cache .ruff_cache .pytest_cache .hypothesis
