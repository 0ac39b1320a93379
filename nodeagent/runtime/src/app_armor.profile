# AppArmor profile of containers. Namespaces, capabilities and seccomp decide what a container may
# do. This profile closes the ways to the host that stay open if one of them is relaxed.
#
# After a change, raise the version in `PROFILE_NAME`: a loaded profile is never replaced.
profile PROFILE_NAME flags=(attach_disconnected, mediate_deleted) {
  # Every program inherits this profile, so no profile of the host attaches to it by its path.
  file,
  capability,
  network,
  unix,
  dbus,

  # The host may signal and inspect containers, but containers reach only other containers. Some
  # kernels stack the profile with `unconfined` in a user namespace.
  signal (receive),
  signal (send) peer=orlop-default-**,
  ptrace (readby, tracedby),
  ptrace (read, trace) peer=orlop-default-**,

  # A new mount would make the files below reachable under other paths. `audit` logs the denial.
  audit deny mount,
  umount,

  # Files that make the kernel run a program on the host.
  deny /proc/sys/kernel/{core_pattern,hotplug,modprobe,poweroff_cmd} w,
  deny /proc/sys/fs/binfmt_misc/** w,
  deny /sys/fs/cgroup/**/release_agent w,

  # Files that stop or reconfigure the host.
  deny /proc/sysrq-trigger w,
  deny /sys/{firmware,kernel,module,power}/** w,

  # Memory and security policy of the kernel.
  deny /proc/kcore rw,
  deny /sys/kernel/security/** rw,
}
