#!/bin/sh
# Start a member. On its first start, ovsdb-0 creates the cluster, and the others join it.
set -e
export OVS_RUNDIR=/tmp

# The database is one row, with a map of registers and a counter of reads.
SCHEMA='{"name": "store", "version": "1.0.0", "tables": {"state": {"maxRows": 1, "columns": {
  "registers": {"type": {"key": "string", "value": "integer", "min": 0, "max": "unlimited"}},
  "reads": {"type": "integer"}}}}}'

raft_address() {
  until entry=$(getent hosts "$1.ovsdb"); do sleep 0.2; done
  echo "tcp:${entry%% *}:6644"
}

if [ ! -e /data/db ]; then
  if [ "$(hostname)" = ovsdb-0 ]; then
    echo "$SCHEMA" >/tmp/schema
    ovsdb-tool create-cluster /data/db /tmp/schema "$(raft_address ovsdb-0)"
  else
    ovsdb-tool join-cluster /data/db store "$(raft_address "$(hostname)")" "$(raft_address ovsdb-0)"
  fi
fi
exec /usr/sbin/ovsdb-server /data/db --remote=ptcp:6640:127.0.0.1 --unixctl=/tmp/control
