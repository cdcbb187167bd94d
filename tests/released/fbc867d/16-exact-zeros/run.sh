#!/bin/bash
# A stored run in which some weights have no gradient: it opens, and its replay names this release, whose devices voted + for them
set -eu
HERE=$(cd "$(dirname "$0")" && pwd); export FLWR_TELEMETRY_ENABLED=0
work=$(mktemp -d); trap 'rm -rf "$work"' EXIT; cd "$work"
cp -r "$HERE/stored" run
"$PYTHON" -c 'import hierfl; assert hierfl.load_run("run").metrics.column("round") == [1, 2, 3, 4]'
if "$HIERFL" replay run > replay.txt 2>&1; then cat replay.txt; exit 1; fi
tr -s ' \n' ' ' < replay.txt | grep -q "replay it with hierfl 0.1.0" || { cat replay.txt; exit 1; }
