"""A sweep on hosts, and the stand-ins for the programs of its host; see the fixture `lab`."""

from __future__ import annotations

import os

import pytest

import hierfl as api

needs_root = pytest.mark.skipif(
    not hasattr(os, "geteuid") or os.geteuid() != 0, reason="only root can give files to users"
)

PROGRAMS = {
    "ssh": """
[ ! -e $LAB/off ] || { echo "No route to host" >&2; exit 255; }
echo >> $LAB/logins
for last; do :; done
login=$(wc -l < $LAB/logins)
[ ! -e $LAB/at-login ] || . $LAB/at-login
SSH_CONNECTION="127.0.0.9 50000 127.0.0.2 22" exec sh -c "$last"
""",
    "systemctl": """
case $1 in list-units) cat $LAB/active ;; --version) cat $LAB/version ;; esac 2>/dev/null
""",
    "runuser": 'shift 3; exec "$@"',  # other users cannot enter the test's folder
    "systemd-run": """
echo "$*" >> $LAB/systemd-run.log
for word; do
  case $word in
    --property=StandardOutput=*) output=${word#*append:} ;;
    --property=StandardError=*) errors=${word#*append:} ;;
    --property=ExecStopPost=*) last=${word#*Post=} ;;
    --*) ;;
    *) break ;;
  esac
  shift
done
SERVICE_RESULT=success
"$@" >> $output 2>> $errors < /dev/null
EXIT_STATUS=$?
[ $EXIT_STATUS = 0 ] || SERVICE_RESULT=exit-code
export SERVICE_RESULT EXIT_STATUS
eval "$last"
""",
    "python": f"""
[ $1 != -c ] || {{ echo python {api.__version__}; exit; }}
echo "$4 $7 was here" >&2
if [ $4 = cloud ]; then
  basename $7 >> $LAB/started
  ls $7 >> $LAB/found
  cp $5 $LAB/topology-of-host.yaml
  cp $LAB/result/metrics.jsonl $7
  if [ -e $LAB/fails-$(basename $7) ]; then echo "error: digits is missing" >&2; exit 1; fi
  cp $LAB/result/* $7
  echo "trained into $7"
elif [ -e $LAB/fails-$7 ]; then exit 1; fi
""",
}

TREE = "data: {dataset: digits}\nedges: [{name: a, devices: 2, min_devices: 1}]\n"
SWEEP = ("sweep", "tree.yaml", "--grid", "seed=1,2", "--out", "out")
HOSTS = ("--hosts", "hosts.yaml")
