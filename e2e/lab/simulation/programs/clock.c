// Library for /etc/ld.so.preload that adds an offset to the wall clock. OFFSET_FILE has it in seconds, as an int64_t.
// libfaketime needs environment variables to leave the monotonic clock alone, and the WireGuard process inherits none.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <stdint.h>
#include <stdio.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <sys/time.h>
#include <time.h>
#include <unistd.h>

static int system_call(clockid_t clock, struct timespec *now) {
    return syscall(SYS_clock_gettime, clock, now);
}

// Constructors of other libraries may read the clock before `initialize` has run.
static int (*real_clock_gettime)(clockid_t, struct timespec *) = system_call;
static const int64_t no_offset = 0;
static const int64_t *offset = &no_offset;

// Runs before `main`, because a process that has confined itself can open no file.
__attribute__((constructor)) static void initialize(void) {
    // The function of the C library uses the vDSO.
    real_clock_gettime = dlsym(RTLD_NEXT, "clock_gettime");

    int file = open(OFFSET_FILE, O_RDONLY | O_CLOEXEC);
    void *mapped = file < 0 ? MAP_FAILED : mmap(NULL, sizeof *offset, PROT_READ, MAP_SHARED, file, 0);
    if (mapped == MAP_FAILED) {
        perror("lab: cannot map " OFFSET_FILE);
        _exit(127);
    }
    close(file);
    offset = mapped;
}

int clock_gettime(clockid_t clock, struct timespec *now) {
    int status = real_clock_gettime(clock, now);
    if (status == 0 && (clock == CLOCK_REALTIME || clock == CLOCK_REALTIME_COARSE || clock == CLOCK_TAI)) {
        now->tv_sec += __atomic_load_n(offset, __ATOMIC_RELAXED);
    }
    return status;
}

int gettimeofday(struct timeval *restrict result, void *restrict zone) {
    struct timespec now;
    if (clock_gettime(CLOCK_REALTIME, &now) != 0) {
        return -1;
    }

    TIMESPEC_TO_TIMEVAL(result, &now);
    if (zone) {
        *(struct timezone *)zone = (struct timezone){0};
    }
    return 0;
}

time_t time(time_t *result) {
    struct timespec now;
    if (clock_gettime(CLOCK_REALTIME_COARSE, &now) != 0) {
        return -1;
    }

    if (result) {
        *result = now.tv_sec;
    }
    return now.tv_sec;
}
