#!/bin/sh
# A list-append client that needs only the server's image: sql_client.sh postgres|mariadb ISOLATION-LEVEL
# It keeps one session of the server's own shell open, and sends it one statement at a time.
set -f
trap '' PIPE
level=$(echo "$2" | tr - ' ')
pipes=$(mktemp -d)
mkfifo "$pipes/in" "$pipes/out"
if [ "$1" = postgres ]; then
    psql -qAt -v VERBOSITY=sqlstate <"$pipes/in" >"$pipes/out" 2>&1 &
    and='\;' end=';'
    begin="begin isolation level $level"
    on_conflict='on conflict (id) do update set'
else
    mariadb -N --force --unbuffered --skip-reconnect --delimiter=// lists <"$pipes/in" >"$pipes/out" 2>&1 &
    and=';' end='//'
    begin="set transaction isolation level $level; begin"
    on_conflict='on duplicate key update'
fi
exec 3>"$pipes/in" 4<"$pipes/out"
rm -r "$pipes"

# Sends a query, and sets $reply to its result or its error.
query() {
    printf '%s\n' "$1$end" >&3
    while read -r reply <&4; do
        case $reply in
        ok:*) reply=${reply#ok:} && return 0 ;;
        *ERROR*) return 1 ;;
        esac
    done
    reply="no connection"
    return 1
}

execute() { query "$1 $and select 'ok:'"; }

# Takes three words for each step, and sets $steps to the completed steps.
transact() {
    steps=
    execute "$begin" || return
    while [ $# -ge 3 ]; do
        if [ "$1" = r ]; then
            query "select concat('ok:', coalesce(max(items), '')) from lists where id = '$2'" || return
            steps="$steps,[\"r\",\"$2\",[$reply]]"
        else
            execute "insert into lists values ('$2', '$3') $on_conflict items = concat(lists.items, ',$3')" || return
            steps="$steps,[\"append\",\"$2\",$3]"
        fi
        shift 3
        sleep 0.01 # as an application would, so that transactions overlap
    done
    execute commit
}

while read -r request; do
    # {"id":1,"f":"txn","key":null,"value":[["r","k1",null]]} becomes: id 1 f txn key null value r k1 null
    set -- $(echo "$request" | tr -c 'a-z0-9' ' ')
    id=$2
    shift 7
    if transact "$@"; then
        echo "{\"id\": $id, \"type\": \"ok\", \"value\": [${steps#,}]}"
        continue
    fi
    error=$(printf %s "$reply" | tr -cd 'A-Za-z0-9 :()')
    # Only a conflict or a deadlock certainly had no effect. After an `info`, Skerry starts a new client.
    type=info
    case $reply in
    *": "*40001 | *40P01 | "ERROR 1213 "* | "ERROR 1020 "*) execute rollback && type=fail ;;
    esac
    echo "{\"id\": $id, \"type\": \"$type\", \"error\": \"$error\"}"
done
