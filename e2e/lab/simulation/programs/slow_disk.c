// slow_disk DELAY_FILE COUNT_FILE COMMAND...: becomes COMMAND, and delays each sync of it and of its descendants.
//
// Both files hold an int64_t: the current delay in milliseconds, and the number of syncs that were delayed.
// It uses seccomp_unotify(2), because the store makes its system calls without the C library.
#define _GNU_SOURCE
#include <err.h>
#include <errno.h>
#include <fcntl.h>
#include <linux/filter.h>
#include <linux/seccomp.h>
#include <poll.h>
#include <sched.h>
#include <signal.h>
#include <stddef.h>
#include <stdint.h>
#include <sys/ioctl.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <sys/uio.h>
#include <time.h>
#include <unistd.h>

// Maximum number of threads that wait for a sync.
#define SLOTS 4096
// Milliseconds after which a waiting sync notices that the delay has changed.
#define TICK 10
// As on a real disk, only a fatal signal interrupts the wait. Linux 5.19 added this flag.
#define WAIT_KILLABLE_RECV (1 << 5)

static int64_t now(void) {
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    return time.tv_sec * 1000 + time.tv_nsec / 1000000;
}

static _Atomic int64_t *map_number(const char *path) {
    int file = open(path, O_RDWR | O_CLOEXEC);
    void *number = file < 0 ? MAP_FAILED : mmap(NULL, sizeof(int64_t), PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
    if (number == MAP_FAILED) {
        err(1, "cannot map %s", path);
    }
    return number;
}

// Returns a descriptor that gets a notification for each system call that waits for the disk.
static int install_filter(void) {
    struct sock_filter rules[] = {
        BPF_STMT(BPF_LD | BPF_W | BPF_ABS, offsetof(struct seccomp_data, nr)),
        BPF_JUMP(BPF_JMP | BPF_JEQ, SYS_fsync, 5, 0),
        BPF_JUMP(BPF_JMP | BPF_JEQ, SYS_fdatasync, 4, 0),
        BPF_JUMP(BPF_JMP | BPF_JEQ, SYS_syncfs, 3, 0),
        BPF_JUMP(BPF_JMP | BPF_JEQ, SYS_pwritev2, 0, 3),
        BPF_STMT(BPF_LD | BPF_W | BPF_ABS, offsetof(struct seccomp_data, args[5])),
        BPF_JUMP(BPF_JMP | BPF_JSET, RWF_DSYNC | RWF_SYNC, 0, 1),
        BPF_STMT(BPF_RET, SECCOMP_RET_USER_NOTIF),
        BPF_STMT(BPF_RET, SECCOMP_RET_ALLOW),
    };
    struct sock_fprog program = {sizeof rules / sizeof *rules, rules};

    int flags = SECCOMP_FILTER_FLAG_NEW_LISTENER;
    int listener = syscall(SYS_seccomp, SECCOMP_SET_MODE_FILTER, flags | WAIT_KILLABLE_RECV, &program);
    if (listener < 0 && errno == EINVAL) {
        listener = syscall(SYS_seccomp, SECCOMP_SET_MODE_FILTER, flags, &program);
    }
    return listener;
}

// Lets each sync continue after the delay. Returns when no process has the filter any more.
static void supervise(int listener, _Atomic int64_t *delay, _Atomic int64_t *count) {
    static struct {
        uint64_t id;
        int64_t since;
    } queue[SLOTS];
    unsigned first = 0;
    unsigned end = 0;

    for (;;) {
        int timeout = -1;
        for (; first != end; first++) {
            int64_t left = queue[first % SLOTS].since + *delay - now();
            if (left > 0) {
                timeout = left < TICK ? left : TICK;
                break;
            }
            // This fails if the caller was killed meanwhile.
            struct seccomp_notif_resp response = {.id = queue[first % SLOTS].id, .flags = SECCOMP_USER_NOTIF_FLAG_CONTINUE};
            ioctl(listener, SECCOMP_IOCTL_NOTIF_SEND, &response);
        }

        struct pollfd event = {.fd = listener, .events = POLLIN};
        poll(&event, 1, timeout);
        if (event.revents & (POLLHUP | POLLNVAL)) {
            return;
        }

        struct seccomp_notif call = {0};
        if (event.revents & POLLIN && ioctl(listener, SECCOMP_IOCTL_NOTIF_RECV, &call) == 0) {
            queue[end % SLOTS].id = call.id;
            queue[end % SLOTS].since = now();
            end++;
            *count += *delay > 0;
        }
    }
}

int main(int argc, char **argv) {
    if (argc < 4) {
        errx(2, "usage: slow_disk DELAY_FILE COUNT_FILE COMMAND...");
    }
    _Atomic int64_t *delay = map_number(argv[1]);
    _Atomic int64_t *count = map_number(argv[2]);

    int channel[2];
    if (pipe2(channel, O_CLOEXEC) != 0) {
        err(1, "cannot create a pipe");
    }

    // The supervisor starts first, so it has no filter. It gets the listener through the shared table of descriptors.
    int listener = -1;
    long supervisor = syscall(SYS_clone, CLONE_FILES | SIGCHLD, 0, 0, 0, 0);
    if (supervisor < 0) {
        err(1, "cannot start the supervisor");
    }
    if (supervisor == 0) {
        // Processes still sync while their host shuts down.
        signal(SIGTERM, SIG_IGN);
        if (read(channel[0], &listener, sizeof listener) > 0 && listener >= 0) {
            supervise(listener, delay, count);
        }
        return 0;
    }

    listener = install_filter();
    if (write(channel[1], &listener, sizeof listener) < 0 || listener < 0) {
        err(1, "cannot install the filter");
    }
    execvp(argv[3], argv + 3);
    err(127, "cannot run %s", argv[3]);
}
