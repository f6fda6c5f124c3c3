# Two commands do everything on a fresh machine with Python 3.15 and make: `make demo` and `make test`.
PYTHON ?= python3
VENV ?= .venv
BIN := $(VENV)/bin
CHECK_PYTHON := $(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 15))' || { \
  echo "error: Tidegate needs Python 3.15, and $(PYTHON) is $$($(PYTHON) --version 2>&1)" >&2; \
  echo "hint: install it as docs/install/pip.md says, and add PYTHON=/path/to/python3.15 to this command" >&2; exit 2; }

# uv installs in a tenth of pip's time; pip does where there is no uv, or it does not reach the packages.
PIP := $(BIN)/pip install --quiet --disable-pip-version-check

# For two cores: three workers, and one for the tests that mostly wait (tests/conftest.py).
WORKERS ?= 4
PYTEST := $(BIN)/pytest -n $(WORKERS) --dist loadfile --no-loadscope-reorder $(OPTIONS)

# The tests start thousands of processes; without cached bytecode each one compiles all that it imports.
unexport PYTHONDONTWRITEBYTECODE

.PHONY: demo demo-kafka dev test test-promises test-due test-rest test-packages test-containers test-docker images test-previous test-long test-all test-planted mutants test-loaded release-check site-programs faults simulate soak check lint bench docs picture packages test-machines clean

# venv would keep the links to an earlier Python.
$(VENV)/installed: pyproject.toml
	@$(CHECK_PYTHON)
	rm -f $(BIN)/python*
	$(PYTHON) -m venv $(VENV)
	{ $(PIP) --only-binary :all: uv && $(BIN)/uv pip install --quiet --compile-bytecode --python $(BIN)/python --editable '.[dev]'; } \
	  || $(PIP) --editable '.[dev]'
	$(BIN)/python -m compileall -q */tidegate*/
	touch $@

demo: $(VENV)/installed
	$(BIN)/tidegate demo

# The tests keep the jars in the same folder (tests/support/apache_kafka.py).
KAFKA_POM := tests/interop/apache_kafka/pom.xml
KAFKA_JARS := build/apache-kafka-$(shell sha256sum $(KAFKA_POM) 2>/dev/null | cut -c1-12)

$(KAFKA_JARS):
	@command -v java >/dev/null && command -v mvn >/dev/null || { \
	  echo "error: make demo-kafka needs Java 17 or later to run Apache Kafka, and Maven to download it" >&2; \
	  echo "hint: on Debian or Ubuntu, run: sudo apt install default-jre-headless maven" >&2; exit 2; }
	rm -rf $@.part
	mvn --quiet --batch-mode --file $(KAFKA_POM) dependency:copy-dependencies -DoutputDirectory="$(CURDIR)/$@.part"
	mv $@.part $@

# The demo on three Apache Kafka nodes. The first run downloads 45 MB from Maven Central.
demo-kafka: $(KAFKA_JARS) $(VENV)/installed
	$(BIN)/tidegate demo --apache-kafka $(KAFKA_JARS)

dev: $(VENV)/installed
	$(BIN)/tidegate dev --tui

# The short tests that need nothing beyond pip.
test: $(VENV)/installed
	$(PYTEST) --quick $(SELECT)

# One test with real processes for each promise and each boundary (tests/release/promises.toml).
test-promises: $(VENV)/installed
	$(BIN)/python -m tests.release.due --promises | xargs $(PYTEST) --dist worksteal -m "not long"

# The slow tests whose source has changed, within a budget of time (docs/development/ci.md).
test-due: $(VENV)/installed
	$(BIN)/python -m tests.release.due $(if $(BUDGET_MINUTES),--minutes=$(BUDGET_MINUTES)) -- $(PYTEST)

# All tests that `make test` leaves out, except the `long` ones and those that build packages or images.
test-rest: $(VENV)/installed
	$(PYTEST) --not-quick -m "not (long or packages or arm64 or containers)"

# The tests that build and install packages, also for arm64.
test-packages: $(VENV)/installed
	$(PYTEST) -m "(packages or arm64) and not long"

# The tests that build the container images and run them under Podman. They need root.
# All containers together get the CPU share of one process, so no other tests run beside them.
test-containers: $(VENV)/installed
	$(PYTEST) -m "not long" tests/containers

# The same tests on Docker's own engine, which `.ci/setup release` unpacks. The chart's pods need Podman.
test-docker: $(VENV)/installed
	TIDEGATE_TEST_ENGINE=docker $(PYTEST) -m "not (long or arm64)" tests/containers --ignore tests/containers/test_chart.py

# The latest release's tests of the documented SDK, and the programs of its manual, on this code.
test-previous: $(VENV)/installed
	$(BIN)/python -m tests.compatibility.previous_release

# The tests that are too long for every commit. `make test-machines` runs those that boot machines.
test-long: $(VENV)/installed
	$(PYTEST) --dist worksteal -m long --ignore tests/machines $(SELECT)

# Each planted bug must fail its test.
test-planted: $(VENV)/installed
	$(BIN)/python -m tests.planted

# mutmut changes the code that decides to delete, acknowledge or restore. Each mutant must fail a test, or have a reason
# in tests/mutants/. ONLY chooses subjects or modules, such as ONLY='restores row_counts'.
mutants: $(VENV)/installed
	$(BIN)/python -m tests.mutants $(ONLY)

# The process tests beside a busy loop, which finds races. OPTIONS=--reverse also finds a dependence on their order.
test-loaded: $(VENV)/installed
	while kill -0 $$$$ 2>/dev/null; do :; done & $(PYTEST) --not-quick -m "not long" $(SELECT)

# CI's steps and all longer ones, with one table of the results. It continues where it stopped. ONLY chooses targets.
release-check:
	@bash -ec 'source .ci/setup release; make --silent $(VENV)/installed; \
	  exec env -u MAKEFLAGS -u ONLY VENV=$(VENV) $(BIN)/python -m tests.release $(ONLY)'

# All tests: also faults, fleets, and other projects' programs.
test-all: $(VENV)/installed
	$(PYTEST) $(SELECT)

# Home Assistant, zigbee2mqtt, Telegraf and ESPHome against an edge; the first run installs them in build/ (docs/development/mqtt-conformance.md).
# Also the recipes for Telegraf and Kafka Connect, which need Go, Maven, and Debian's influxdb and postgresql.
site-programs: $(VENV)/installed
	PATH="$(CURDIR)/build/nodejs/bin:$$PATH:$(CURDIR)/build/python-3.14/bin:$(CURDIR)/build/go/bin" env -u UV_CONSTRAINT -u PIP_CONSTRAINT \
	  $(BIN)/pytest $(OPTIONS) tests/interop/site_programs.py tests/interop/sink_recipes.py tests/interop/modbus_recipe.py tests/interop/opcua_recipe.py

lint: $(VENV)/installed
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(BIN)/mypy
	$(BIN)/lint-imports

# Each fault of a cluster ROUNDS times, and a table of what came of it.
ROUNDS ?= 20
faults: $(VENV)/installed
	mkdir -p build && rm -f build/faults.jsonl
	TIDEGATE_FAULT_ROUNDS=$(ROUNDS) TIDEGATE_FAULT_REPORT=build/faults.jsonl $(BIN)/pytest tests/faults -k test_cluster; \
	status=$$?; $(BIN)/python -m tests.faults.report build/faults.jsonl; exit $$status

# SEEDS seeds of each simulation on all cores; it says how to see one that fails again.
SEEDS ?= 1000
FIRST ?= 0
simulate: $(VENV)/installed
	$(BIN)/python -m tests.simulator --seeds $(SEEDS) --first $(FIRST)

# A secured gateway under churn and outages, in which nothing may keep growing (docs/development/testing.md).
MINUTES ?= 60
soak: $(VENV)/installed
	$(BIN)/python -m tests.soak --minutes $(MINUTES)

check: lint test docs test-rest test-packages test-containers

# Building the packages needs only uv, and not the development environment.
build/packaging/installed: .ci/constraints.txt
	@$(CHECK_PYTHON)
	$(PYTHON) -m venv --clear $(@D)
	$(@D)/bin/pip install --quiet --disable-pip-version-check --only-binary :all: --constraint $< uv
	touch $@

# Debian packages in dist/, and a signed apt repository in dist/apt/. With APT_URL, the address at which you serve it,
# the files also add it to a machine. SIGNING_KEY names a key in your GnuPG keyring, instead of a generated one.
# ONLY chooses packages, such as ONLY='edge:arm64 server:amd64'. See docs/install/software.md.
packages: build/packaging/installed
	build/packaging/bin/python packaging/debian/build.py $(if $(SIGNING_KEY),--signing-key '$(SIGNING_KEY)') \
		$(if $(APT_URL),--apt-url '$(APT_URL)') $(ONLY)

# The container images, each with the tags `latest` and this commit's version. ONLY chooses images, such as ONLY=edge.
# OPTIONS go to the build, such as OPTIONS=--platform=linux/arm64. Podman keeps a health check only in Docker's format.
ENGINE ?= $(shell command -v docker || command -v podman)
images:
	@[ -n "$(ENGINE)" ] || { echo "error: make images needs Docker or Podman" >&2; \
	  echo "hint: on Debian or Ubuntu, run: sudo apt install docker.io" >&2; exit 2; }
	sh deploy/compose/keep-name.sh "$(ENGINE)"
	version=$$($(PYTHON) packaging/commit_version.py) && for image in $(or $(ONLY),edge sink server postgres); do \
	  BUILDAH_FORMAT=docker $(ENGINE) build $(OPTIONS) --build-arg TIDEGATE_BUILD_VERSION=$$version --target $$image \
	    --tag tidegate-$$image --tag tidegate-$$image:$$(echo $$version | tr + -) . || exit; done

# Debian machines with real systemd follow the manual, from the packages to their removal. It needs root.
DEBIAN ?= 12
test-machines: $(VENV)/installed
	TIDEGATE_REQUIRE_PEERS=1 TIDEGATE_TEST_DEBIAN=$(DEBIAN) $(PYTEST) --verbose tests/machines

# The peer that also syncs before each PUBACK. Debian's version can't. Without Go, the benchmarks leave it out.
build/nats/nats-server:
	-GOBIN=$(CURDIR)/build/nats go install github.com/nats-io/nats-server/v2@v2.15.3

# With BESIDE=COMMIT that commit's components, sink and SDK are measured too, and the ratios shown.
# ONLY chooses benchmarks, such as ONLY='sink sdk'.
bench: $(VENV)/installed $(if $(filter puback,$(or $(ONLY),puback)),build/nats/nats-server)
	$(BIN)/python -m bench $(if $(BESIDE),--beside $(BESIDE)) $(ONLY)

# Generates the pages on settings, commands and metrics, and builds the manual as a site that needs no server or network.
# A broken link, or a page that no index lists, fails the build.
docs: $(VENV)/installed
	$(BIN)/python -m tidegate_cli.commands.reference docs/reference
	$(BIN)/python -m tidegate_devtools.alert_rules docs/prometheus/alerts.yml
	rm -rf build/docs
	$(BIN)/sphinx-build --quiet --fail-on-warning docs build/docs
	cp build/docs/README.html build/docs/index.html
	@echo "Open build/docs/index.html in a browser."

# The manual's pictures: the diagrams, which need Graphviz, and the real monitor, which takes a few minutes.
picture: $(VENV)/installed
	$(BIN)/python docs/images/diagrams.py
	$(BIN)/python docs/images/picture.py

clean:
	rm -rf .venv .mypy_cache .ruff_cache .pytest_cache .hypothesis bench/results
