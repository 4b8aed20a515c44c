# make demo   eight peers train together on this machine
# make test   everything that is checked before a change lands; see below for how many random cases it runs
# make test-long  tests that take minutes each: the handbook's commands, the rehearsal, many more random cases
# make check  the fast part of that: format, lint, types, imports
# make fuzz   feed the decoders of what strangers send with nonsense, until stopped or for FUZZ_SECONDS
# make soak   run the simulated network under drawn faults, until stopped or for SOAK_SECONDS; keep what fails
# make matrix what befalls members at every stage of a masked round: 1000 cases of four, 200 of eight
# make bench  the benchmarks
# make test-gpu   the tests that need a GPU, and its benchmark; for machines that have one
# make rehearsal  four banks go from nothing to a common model, in the commands of their operators

PYTHON ?= python3
VENV ?= .venv
BIN := $(VENV)/bin
STAMP := $(VENV)/.installed
# Set PIP_EXTRA_INDEX_URL to PyTorch's CPU index to avoid its CUDA packages; pip reads it from the environment.
export PIP_EXTRA_INDEX_URL
export PIP_DISABLE_PIP_VERSION_CHECK = 1

.PHONY: demo rehearsal test test-long test-gpu check fuzz soak matrix bench venv clean interop-packages
.DEFAULT_GOAL := demo

venv: $(STAMP)

$(STAMP): pyproject.toml constraints.txt setup.py p2pfl/crypto/_loops.c
	@sh tools/system-packages.sh $(PYTHON)
	$(PYTHON) -m venv $(VENV)
	$(BIN)/python -m pip install --quiet --constraint constraints.txt --editable '.[dev]'
	@$(BIN)/python -m pip install --quiet --constraint constraints.txt --only-binary gmssl_pyx --editable '.[gm]' || \
	    echo "no wheel of gmssl-pyx for this machine: the suite gm is left out, and its tests are skipped"
	@touch $@

demo: venv
	$(BIN)/p2pfl demo $(ARGS)

rehearsal: venv
	$(BIN)/python examples/four-banks/rehearsal.py $(ARGS)

check: venv
	$(BIN)/ruff format --check .
	$(BIN)/ruff check .
	$(BIN)/mypy
	$(BIN)/lint-imports

# Which guarantee is checked in how many random cases:
#                                                               make test             make test-long
#   networks that once failed (tests/simulation/regressions)    all                   -
#   random faults, sums without masks                           100 seeds             1000
#     the same on a network worse than any TCP                  10                    100
#   random faults, masked sums in groups of 4; of 8             20; 10                400; 100
#     in groups of 8, changes in words of 16 bits               10                    120
#     with averaging.protection; on a network worse than TCP    20; 10                100; 50
#     on a torus; an exponential graph; a ring                  10; 10; 10            25; 20; 15
#   members lost at the stages of a masked round, of 4 members  each, and each pair   1000 cases
#     of 8 members                                              each                  200 cases, with each pair
#   a member of 4 killed between any two effects of a round     one; 3 taking turns   each; and members of 8
#   a member that lies, for each kind of lie, among 4; among 8  3 seeds; 1            -; 3
#     while another one dies                                    one role of 4         each role of 4 and 8, 3 seeds
#   three in ten members away, in turn; for good                28 rounds; -          70; 70
#   real processes that are killed, frozen and cut off          one at a time         many, for minutes
# Tests marked `alone` run one after the other, the rest in two processes.
# Tests start dozens of processes. Without stored bytecode, each of them compiles the package again.
test test-long: export PYTHONDONTWRITEBYTECODE =
test: check interop-packages
	$(BIN)/python -m pytest -m "not alone and not long" -n 2 --dist worksteal
	$(BIN)/python -m pytest -m "alone and not long" $$(grep -rl --include='test_*.py' mark.alone tests)

test-long: venv
	$(BIN)/python -m pytest -m long

# Elsewhere these tests are skipped, and tests/learning/test_devices.py runs on a stand-in.
test-gpu: venv
	$(BIN)/python -m pytest -m gpu
	$(BIN)/python benchmarks/gpu.py

# js-libp2p, for the tests against another implementation; without it they are skipped, saying so.
interop-packages:
	@if command -v npm >/dev/null 2>&1; then \
	    cd tests/interop && npm ci --ignore-scripts --no-audit --no-fund --loglevel=error || true; \
	fi

fuzz: venv
	$(BIN)/python tests/fuzz.py --seconds $(or $(FUZZ_SECONDS),0)

soak: venv
	$(BIN)/python -m p2pfl.simulation.soak --seconds $(or $(SOAK_SECONDS),0)

matrix: venv
	$(BIN)/python -m p2pfl.simulation.matrix --members 4 --seeds $(or $(MATRIX_SEEDS),1000)
	$(BIN)/python -m p2pfl.simulation.matrix --members 8 --seeds $(or $(MATRIX_SEEDS),200)

bench: venv
	$(BIN)/python benchmarks/round.py
	$(BIN)/python benchmarks/channel.py
	$(BIN)/python benchmarks/paths.py
	$(BIN)/python benchmarks/masks.py
	$(BIN)/python benchmarks/compression.py
	$(BIN)/python benchmarks/deaths.py
	$(BIN)/python benchmarks/dense.py
	$(BIN)/python benchmarks/moshpit.py
	$(BIN)/python benchmarks/papers.py
	$(BIN)/python benchmarks/secure_round.py
	$(BIN)/python benchmarks/startup.py
	$(BIN)/python benchmarks/tables.py

clean:
	rm -rf $(VENV)
