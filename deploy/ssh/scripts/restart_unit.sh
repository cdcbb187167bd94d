#!/bin/sh
# Starts a node anew, also at each boot, and then records what it was started with.
set -eu
. ./node_user.sh
service=$1
user=$2
python=$3
fingerprint=$4
record=$5
cd /

systemctl daemon-reload
systemctl enable --quiet "$service"
systemctl restart "$service" || explain_failed_start "$user" "$python"
echo "$fingerprint" > "$record"
