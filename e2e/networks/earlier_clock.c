// Library for /etc/ld.so.preload that sets the wall clock back by an hour. libfaketime needs environment variables to
// leave the monotonic clock alone, and the WireGuard process inherits none.
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

int clock_gettime(clockid_t clock, struct timespec *time) {
    int status = syscall(SYS_clock_gettime, clock, time);
    if (status == 0 && clock == CLOCK_REALTIME) {
        time->tv_sec -= 3600;
    }
    return status;
}
