#!/bin/busybox sh
# PID 1 of a microVM. guest.py packs it, and monitor.py describes the messages on descriptor 3.
set -e
/bin/busybox mkdir -p /proc /sys /dev /image /changes /workload
/bin/busybox mount -t proc proc /proc
/bin/busybox --install -s /bin
export PATH=/bin
. /settings
mount -t sysfs sysfs /sys
mount -t devtmpfs dev /dev
for module in /modules/*; do [ ! -e "$module" ] || insmod "$module"; done
rm -r /modules

port() { # ports appear asynchronously
  until [ -e /dev/vport?p"$1" ]; do usleep 2000; done
  port=$(echo /dev/vport?p"$1")
}
port 1
exec 3<>"$port"
# A port can be opened only once, but images reopen /dev/stdout.
mkfifo -m 666 /stdout /stderr
port 2
cat /stdout >"$port" &
copiers=$!
port 3
cat /stderr >"$port" &
copiers="$copiers $!"

mount -t squashfs -o ro /dev/vda /image
mount -t tmpfs -o mode=755,size=100% changes /changes
mkdir /changes/upper /changes/work
mount -t overlay -o nosuid,lowerdir=/image,upperdir=/changes/upper,workdir=/changes/work overlay /workload
cd /workload
for name in dev proc sys; do [ -d $name ] && [ ! -L $name ] || { rm -f $name; mkdir $name; }; done
mount -t proc proc proc
mount -t sysfs -o ro sysfs sys
mount -t tmpfs -o mode=755 dev dev
mkdir dev/pts dev/shm
cp -a /dev/null /dev/zero /dev/full /dev/random /dev/urandom /dev/tty /bin/busybox /run.sh /links/* dev
mount -t devpts -o ptmxmode=0666,mode=0620,gid=5 devpts dev/pts
mount -t tmpfs -o mode=1777,size=100% shm dev/shm
mount -t cgroup2 cgroup /sys/fs/cgroup
cd /sys/fs/cgroup
echo +memory +pids >cgroup.subtree_control
mkdir workload
cd workload
echo "$MEMORY" >memory.max
echo "$PIDS" >pids.max
echo 1 >memory.oom.group

echo "$NAME" >/proc/sys/kernel/hostname
echo 0 >/proc/sys/net/ipv4/ip_unprivileged_port_start
echo 0 65535 >/proc/sys/net/ipv4/ping_group_range
ip link set lo up
if [ -n "$ADDRESS" ]; then
  ip address add "$ADDRESS/30" dev eth0
  ip link set eth0 mtu "$MTU" up
  ip route add default via "$GATEWAY"
fi

set +e
while read -r number <&3; do
  read -r pid </workload/dev/.pid && kill "-$number" "$pid"
done &
# Unlike the shell, `time` tells death by signal from an exit code. `su` sets the groups, and leaves the UID at 0.
exec 4>cgroup.procs
time -f '' -o /status su workload -c 'exec setsid chroot /workload /dev/busybox sh /dev/run.sh' \
  </dev/null >/stdout 2>/stderr
echo 1 >cgroup.kill
wait $copiers
read -r status </status || status="signal 9" # the command killed `time`, and cgroup.kill then the command
case $status in
*signal*) status="signal ${status##* }" ;;
*status*) status="exit ${status##* }" ;;
*) status="exit 0" ;;
esac
grep -qx 'oom_kill 0' memory.events || status=oom
while :; do # repeated, because a migration may come between this message and its recipient
  echo "$status" >&3
  sleep 1
done
