#!/bin/sh
# Print what a program observes, as lines of FACT=VALUE. The arguments name the functions to run.

FILES="/written /tmp/written /volume/written /named/written /anonymous/written /scratch/written /dev/shm/written
  /settings /fixed /etc/hosts /etc/resolv.conf"

fact() { echo "$1=$(eval "$2" 2>/dev/null | tr -s ' \t\n' ' ')"; }
can() { fact "$1" "($2) >/dev/null && echo yes || echo no"; }
limit() { sed -n "s/^Max $1//p" /proc/self/limits; }
resolve() { /usr/bin/getent ahostsv4 "$1" | awk '/STREAM/ {print $1}'; }
fetch() { timeout "$1" wget -qO- "http://$2/cgi-bin/caller"; }

# The main process. It records its view for `started`, because a command from `exec` can have another.
serve() {
  {
    can "own name resolves" 'resolve $SELF | grep -Fx $(hostname -i)'
    [ "$SELF" != plain ] || fact "dependency" 'resolve my_db'
    can "is PID 1" "[ $$ = 1 ]"
    # Only here, because `docker exec` now and then raises the soft limit to the hard one.
    [ ! -e /named ] || fact "open files" 'limit "open files"'
    process
  } >/dev/shm/started
  exec httpd -f -p 0.0.0.0:80 -h /www
}

started() {
  until fetch 5 127.0.0.1 >/dev/null 2>&1; do sleep 0.1; done
  sed 's/^/main: /' /dev/shm/started
}

process() {
  fact "environment" 'env | grep -Ev "^(SKERRY_|SHLVL|[A-Z]+_VISIBLE_DEVICES)" | sort'
  can "added variables" 'env | grep ^SKERRY_'
  fact "user" 'id -u; id -g'
  fact "groups" 'id -G | xargs -n 1 | sort -u'
  fact "directory" pwd
  fact "umask" umask
  fact "capabilities" 'grep -E "^Cap(Eff|Bnd)" /proc/self/status'
  fact "no_new_privs" 'grep NoNewPrivs /proc/self/status'
  # Without ulimits, these depend on how Docker and the agent were started.
  [ ! -e /named ] || fact "ulimits" 'ulimit -Hn; limit "locked memory"; limit "core file"; limit data'
}

names() {
  fact "hostname" 'hostname; cat /etc/hostname'
  fact "hostname -f" 'hostname -f'
  fact "hostname -i" 'hostname -i'
  fact "NIS domain" 'cat /proc/sys/kernel/domainname'
  for name in localhost elsewhere $(hostname); do fact "$name in /etc/hosts" "grep -v : /etc/hosts | grep $name"; done
  fact "interfaces" 'ip -o -4 address | awk "{print \$2}"'
  can "own /sys/class/net" 'ip link show eth0 | grep "$(cat /sys/class/net/eth0/address || echo none)"'
}

limits() {
  cd /sys/fs/cgroup
  fact "memory limit" 'cat memory.max || cat memory/memory.limit_in_bytes'
  fact "CPU limit" 'cat cpu.max || cat cpu/cpu.cfs_quota_us cpu/cpu.cfs_period_us'
  [ ! -e /named ] || fact "PID limit" 'cat pids.max || cat pids/pids.max'
  can "change a limit" 'cd pids; echo 999 >pids.max'
  cd "$OLDPWD"
  # The JVM and Go find their cgroup by comparing these two.
  own=$(grep -m 1 -E ':memory:|^0::' /proc/self/cgroup | cut -d : -f 3)
  mounted=$(awk '/ - cgroup2? / && $5 ~ /cgroup(.memory)?$/ {print $4}' /proc/self/mountinfo)
  can "own cgroup is mounted" '[ "$own" = "$mounted" ]'
  fact "CPUs" nproc
  fact "size of /dev/shm" 'stat -f -c %b /dev/shm'
  can "raw socket" 'ping -c 1 127.0.0.1'
}

write() {
  for file in $FILES; do can "write $file" "echo '#:mark' >>$file"; done
  can "chmod /settings" 'chmod 640 /settings'
}

files() {
  for file in $FILES; do can "marked $file" "grep '#:mark' $file"; done
  for path in /volume /named /anonymous /scratch /settings /fixed; do fact "mode $path" "stat -c '%a %u:%g' $path"; done
  fact "/volume/seed" 'cat /volume/seed'
  can "/.dockerenv" 'test -e /.dockerenv'
}

peers() {
  for name in $NAMES; do fact "resolve $name" "resolve $name" & done
  wait
  fact "canonical name" '/usr/bin/getent ahostsv4 my_db | head -n 1'
  fact "reverse lookup" '/usr/bin/getent hosts $DB'
  fact "reverse lookup resolves" 'resolve $(/usr/bin/getent hosts $WORKER | awk "{print \$2}")'
  fact "source address" 'fetch 20 my_db'
}

faulty_peer() {
  fact "name of a faulty peer" 'resolve my_db'
  can "peer accepts" 'nc -w 1 $DB 80 -e true'
  can "peer refuses" 'nc -w 1 $DB 81 2>&1 </dev/null | grep refused'
  can "peer responds" 'fetch 1 $DB'
}

identity() {
  fact "hostname" hostname
  fact "address" 'ip -o -4 address show eth0 | awk -F "[ /]+" "{print \$4}"'
}

for function; do $function; done
