#!/bin/bash
# Relay requests to the member $1, or to the local one.
# A client restarts after every `info`, and bash starts much faster than Python.

trap '' PIPE
connected=false

report() {
    [[ $request =~ \"id\":\ *([0-9]+) ]]
    echo "{\"id\": ${BASH_REMATCH[1]}, \"type\": \"$1\", \"error\": \"$2\"}"
}

while read -r request; do
    if ! $connected && exec 3<>/dev/tcp/"${1:-127.0.0.1}"/7000; then
        connected=true
    fi
    if ! $connected; then
        report fail "connection refused"
    elif echo "$request" >&3 && read -r response <&3; then
        echo "$response"
    else
        # Never reconnect: the position of the polls is lost with the connection. The harness replaces this process.
        report info "connection lost"
    fi
done
