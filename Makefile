# Everything happens in .venv, which is made on first use and again when pyproject.toml or the lock file changes.
# Another Python: make PYTHON=python3.15
PYTHON ?= python3
VENV := .venv
BIN := $(VENV)/bin
PIP := $(BIN)/python -m pip --quiet --disable-pip-version-check
STAMP := $(VENV)/.installed
# A suite's tests run on a process for each core. More clusters at once would starve each other, and lose their leases.
# tests/conftest.py says what stays together. One test by itself: .venv/bin/python -m pytest tests/…
CORES := $(shell nproc)
SIDE_BY_SIDE := -n $(shell echo $$(($(CORES) < 8 ? $(CORES) : 8)))
ONE_MORE := -n $(shell echo $$(($(CORES) < 8 ? $(CORES) + 1 : 8)))
# Python may keep what it has compiled, also in containers that forbid it. Tests start some thousand processes, and each
# would spend most of its first second on compiling our modules.
export PYTHONDONTWRITEBYTECODE :=
# Tests that build a program in Go keep what they compile in our cache, as tools/get.sh does.
CACHE := $(or $(XDG_CACHE_HOME),$(HOME)/.cache)/oncekeeper
export GOCACHE := $(CACHE)/go/built
export UV_CACHE_DIR ?= $(CACHE)/uv

# Programs of other people that tests need. On a new machine they take minutes, so they must not be fetched within a
# test, which has only five.
PROGRAMS := $(addprefix get-,toxiproxy chromium kafka promtool postgres pgbouncer redis axe)

.DEFAULT_GOAL := help
.PHONY: help demo test lint unit property contract cluster kafka-tests smoke simulate chaos nightly search bench \
  kafka console docs fuzz venv lock test-newest clean

help: ## lists these commands
	@awk -F ':.*## ' '/^[a-z][a-z -]*:.*## / {printf "make %-12s %s\n", $$1, $$2}' $(MAKEFILE_LIST)

demo: $(STAMP) ## three nodes, real kills, and the money is counted; LOG=kafka: on a Kafka broker
	$(BIN)/oncekeeper demo $(if $(LOG),--log $(LOG))

# Tests of real nodes, brokers and workers often wait, so `quick` and `real` run side by side; mypy follows the first to end.
# No clock matters to the simulation and the properties, so they take what those leave.
# For this, `nice` is not enough: Linux first shares the processors among sessions (autogroup), and each node has its own.
test: ## all that CI runs: lint, the manual, and all tests but the nightly ones
	@tools/check-machine $(PYTHON)
	@$(MAKE) -j 4 --no-print-directory $(STAMP) $(PROGRAMS) ruff docs
	@echo 'The tests run for about 15 minutes on two cores. Each suite prints its result when it has ended.'
	@setsid sh -c '{ echo 19 > /proc/self/autogroup; } 2>/dev/null; exec nice -n 19 "$$@"' - \
	  $(MAKE) -s -j 2 --output-sync timeless simulate > build/beside.txt 2>&1 & beside=$$!; \
	trap 'kill -- -$$beside' INT TERM; \
	$(MAKE) -j 2 --output-sync --no-print-directory quick real of-types || { kill -- -$$beside 2>/dev/null; cat build/beside.txt; exit 2; }; \
	wait $$beside; result=$$?; cat build/beside.txt; exit $$result

OF_SIMULATION := tests/chaos/test_simulation.py
OF_TYPES := tests/unit/oncekeeper/test_app_typing.py
.PHONY: quick real
# Each has ports of its own, because both may look for a free one at the same moment.
quick: export ONCEKEEPER_PORTS := 10000-19999
real: export ONCEKEEPER_PORTS := 20000-29999
quick: $(STAMP)
	$(BIN)/python -m pytest -q $(ONE_MORE) --durations=10 tests/unit tests/contract --ignore=$(OF_TYPES)
real: $(STAMP)
	$(BIN)/python -m pytest -q $(SIDE_BY_SIDE) --durations=10 tests/cluster tests/kafka tests/chaos --ignore=$(OF_SIMULATION)

# They may wait for a processor for minutes, so they have no time limit. The test of our types uses mypy's cache.
.PHONY: timeless of-types
timeless: $(STAMP)
	$(BIN)/python -m pytest -q $(SIDE_BY_SIDE) --timeout=0 $(OF_SIMULATION) tests/property
of-types: mypy
	$(BIN)/python -m pytest -q --timeout=0 $(OF_TYPES)

.PHONY: ruff mypy
lint: ruff mypy ## ruff, and mypy --strict
ruff: $(STAMP)
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
mypy: $(STAMP)
	$(BIN)/mypy

docs: $(STAMP) ## builds the manual as a site in build/site; a broken link or anchor is an error
	$(BIN)/mkdocs build --strict

unit: ## tests without processes
property: ## tests on generated input
contract: ## each adapter against its real counterpart
cluster: ## real nodes, real kills
contract: get-pgbouncer get-postgres get-promtool
cluster: get-axe get-chromium get-postgres get-redis get-toxiproxy
unit property contract cluster: $(STAMP)
	$(BIN)/python -m pytest -q $(SIDE_BY_SIDE) tests/$@

kafka-tests: $(STAMP) get-kafka get-toxiproxy ## real Kafka brokers, fetched once
	$(BIN)/python -m pytest -q tests/kafka

ON_POSTGRES := $(patsubst %,tests/contract/test_%.py,log_postgresql history history_shipper http_history outbox owned_sql \
  checks_sql_postgres)
ON_ITS_SERVER := tests/contract/test_log_postgresql_server.py tests/contract/test_postgres_urls.py \
  tests/cluster/test_postgres_guest.py
# Django itself refuses PostgreSQL before 14.
.PHONY: postgres-tests
postgres-tests: $(STAMP) get-pgbouncer ## PostgreSQL 12 and 18, fetched once; then behind PgBouncer, with few rights
	set -e; for version in 12 18; do \
	  ONCEKEEPER_POSTGRES=$$(tools/get-postgres $$version); export ONCEKEEPER_POSTGRES; \
	  $(BIN)/python -m pytest -q $(SIDE_BY_SIDE) -m "" -k "$$([ $$version -ge 14 ] || echo not django)" $(ON_POSTGRES) $(ON_ITS_SERVER); \
	done; \
	ONCEKEEPER_TESTS_AS_GUEST=1 $(BIN)/python -m pytest -q $(SIDE_BY_SIDE) -m "" $(ON_POSTGRES)

.PHONY: celery-tests
celery-tests: $(STAMP) get-celery-source get-redis ## Celery's own integration tests, on Redis and on Oncekeeper
	$(BIN)/python -m tests.celery_integration

smoke: $(STAMP) get-toxiproxy ## the short set of the fault suite on real nodes, and the tests of its checkers
	$(BIN)/python -m pytest -q $(SIDE_BY_SIDE) -m "" tests/chaos/test_scenarios_smoke.py tests/chaos/test_checkers.py

get-celery-source get-lowest get-pretalx: $(STAMP)
get-%:
	@PYTHON=$(PYTHON) tools/$@ >/dev/null

.PHONY: get-oldest-kafka
get-oldest-kafka:
	@PYTHON=$(PYTHON) tools/get-kafka oldest >/dev/null

# So many fit into the time that the tests leave. `make nightly` and `make search` run others.
SEEDS ?= 10
simulate: $(STAMP) ## 10 clusters under virtual time and random faults (SEEDS=n)
	$(BIN)/oncekeeper simulate --seeds $(SEEDS) --quiet

CHAOS_REPORT ?= build/chaos-$(shell date +%Y%m%d-%H%M%S)
chaos: $(STAMP) get-toxiproxy ## the whole fault suite on three real nodes, with a report for each scenario
	@mkdir -p build
	$(BIN)/oncekeeper chaos run all --report $(CHAOS_REPORT)

# Long tests run side by side, and two of them must not fetch the same program at once.
.PHONY: all-programs
all-programs:
	@tools/check-machine $(PYTHON)
	@$(MAKE) -s -j 4 $(STAMP) $(PROGRAMS) \
	  $(addprefix get-,compose haproxy oldest-kafka lowest sqlite pretalx mariadb atheris celery-source)
	@for each in 'postgres 12' 'postgres 18' python django 'celery 5.3' 'celery 5.4' 'celery 5.5' 'celery 5.6' 'celery eventlet'; do \
	  PYTHON=$(PYTHON) tools/get-$$each >/dev/null || exit; done

# tests/nightly/parts.py lists the parts. What has passed is remembered for the commit, in build/nightly.
nightly: all-programs ## long tests, with fixed seeds; goes on where it stopped (PARTS='tests/kafka simulate', PARTS=--list)
	@$(BIN)/python -m tests.nightly $(PARTS)

MINUTES ?= 60
search: all-programs ## searches for faults with new seeds, and adds each failure to `make nightly` (MINUTES=60, PARTS=simulate)
	@$(BIN)/python -m tests.nightly.search --minutes $(MINUTES) $(PARTS)

bench: $(STAMP) ## measures speed; run it when nothing else runs
	$(BIN)/oncekeeper bench

kafka: $(STAMP) ## one Kafka broker on this machine until Ctrl-C (BROKERS=3: three); its data stays
	@$(BIN)/oncekeeper kafka up $(if $(BROKERS),--brokers $(BROKERS))

console: ## builds the web console's page again, after a change in console/web (needs Node.js)
	cd console/web && npm ci --no-audit --no-fund && npm run build

FUZZ_S ?= 30
fuzz: ## every reader of foreign bytes, for 30 s each (FUZZ_S=n, READERS=names)
	python=$$(tools/get-atheris) && "$$python" tests/chaos/fuzz_atheris.py $(FUZZ_S) $(READERS)

venv: $(STAMP) ## only installs everything into .venv

# Installs exactly what requirements.lock names, by hash: a release of somebody else's library cannot break a fresh
# machine. Setuptools comes first, because it builds the packages that are published as source only, and uv, because it
# installs the others in a quarter of pip's time. Where only pip is configured to reach a package index, pip does it.
# Editors and type checkers do not see an editable install, but they do follow a path: $(VENV)/src has our package alone.
# Python follows it, too, so the finder of the editable install goes: each process would spend 20 ms on loading it.
# Most of the libraries' code is never imported, so Python compiles it on demand. The last command compiles what every
# node needs: else the three nodes of `make demo` would all do that at once.
$(STAMP): pyproject.toml requirements.lock
	@tools/check-machine $(PYTHON) demo
	$(PYTHON) -m venv --clear $(VENV)
	@awk '/^[a-z]/ {found = /^(setuptools|uv)==/} found' requirements.lock > $(VENV)/tools.txt
	$(PIP) install --require-hashes -r $(VENV)/tools.txt
	$(BIN)/uv pip install --quiet --python $(BIN)/python --require-hashes --no-build-isolation -r requirements.lock || \
	  $(PIP) install --require-hashes --no-build-isolation --use-pep517 -r requirements.lock
	$(PIP) install --no-deps --no-build-isolation -e .
	@mkdir -p $(VENV)/src && ln -sfn "$(CURDIR)/oncekeeper" $(VENV)/src/oncekeeper
	@site="$$($(BIN)/python -c 'import site; print(site.getsitepackages()[0])')"; \
	  rm -f "$$site"/__editable__.oncekeeper-*.pth; echo "$(CURDIR)/$(VENV)/src" > "$$site/oncekeeper.pth"
	@$(BIN)/python -P -c 'import oncekeeper.node.system' 2>/dev/null || true # faults in our code are for the tests to tell
	@touch $@

lock: $(STAMP) ## brings requirements.lock in line with pyproject.toml; UPGRADE=1: with the newest versions
	$(BIN)/uv pip compile --quiet $(if $(UPGRADE),--upgrade) --universal --generate-hashes --custom-compile-command "make lock" \
	  --extra sql --extra test pyproject.toml --output-file requirements.lock
	echo django | $(BIN)/uv pip compile --quiet $(if $(UPGRADE),--upgrade) --no-deps --generate-hashes \
	  --custom-compile-command "make lock" - --output-file tools/django.lock
	echo atheris | $(BIN)/uv pip compile --quiet $(if $(UPGRADE),--upgrade) --python-version 3.14 --generate-hashes \
	  --custom-compile-command "make lock" - --output-file tools/atheris.lock
	echo 'pretalx[redis]' | $(BIN)/uv pip compile --quiet $(if $(UPGRADE),--upgrade) --generate-hashes \
	  --no-annotate --no-emit-package minify-html --custom-compile-command "make lock" - pyproject.toml --output-file tools/pretalx.lock

NEWEST := build/newest
test-newest: ## lint and unit tests with the newest versions that pyproject.toml allows
	$(PYTHON) -m venv --clear $(NEWEST)
	$(NEWEST)/bin/python -m pip install --quiet --disable-pip-version-check -e '.[sql,test]'
	@touch $(NEWEST)/.installed
	$(MAKE) lint unit VENV=$(NEWEST)

clean: ## deletes everything that make made
	rm -rf $(VENV) build *.egg-info .mypy_cache .ruff_cache .pytest_cache .hypothesis
	find . -name __pycache__ -type d -prune -exec rm -rf {} +
