// An HTTP server on port 8080 that finishes its requests after SIGTERM, and then exits at once.
//
// It starts to listen after $START_SECONDS. With $UPSTREAM, it passes each request except those
// for /healthz on to the host of that name, and answers with 502 and the cause if that fails.
#include <err.h>
#include <errno.h>
#include <netdb.h>
#include <poll.h>
#include <pthread.h>
#include <signal.h>
#include <stdbool.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/signalfd.h>
#include <unistd.h>

// Returns whether the host answers with 200. Otherwise writes the step that failed to `failure`.
static bool answers(const char *name, char *failure, size_t size) {
    struct addrinfo hints = {.ai_family = AF_INET, .ai_socktype = SOCK_STREAM};
    struct addrinfo *found;
    errno = 0;
    int code = getaddrinfo(name, "8080", &hints, &found);
    if (code) {
        snprintf(failure, size, "resolve %s: %s, errno %d (%m)", name, gai_strerror(code), errno);
        return false;
    }

    int peer = socket(AF_INET, SOCK_STREAM, 0);
    struct timeval timeout = {.tv_sec = 3};
    setsockopt(peer, SOL_SOCKET, SO_SNDTIMEO, &timeout, sizeof timeout);
    setsockopt(peer, SOL_SOCKET, SO_RCVTIMEO, &timeout, sizeof timeout);

    char response[512] = "";
    const char *step = NULL;
    errno = 0;
    if (connect(peer, found->ai_addr, found->ai_addrlen))
        step = "connect to";
    else if (dprintf(peer, "GET / HTTP/1.0\r\n\r\n") < 0)
        step = "write to";
    else if (read(peer, response, sizeof response - 1) < 0)
        step = "read from";
    else if (!strstr(response, " 200 "))
        step = *response ? "bad status from" : "end of file from";

    // A timeout shows as EINPROGRESS or EAGAIN.
    if (step)
        snprintf(failure, size, "%s %s: errno %d (%m)", step, name, errno);
    close(peer);
    freeaddrinfo(found);
    return !step;
}

static void *serve(void *argument) {
    int client = (intptr_t)argument;
    char request[4096] = "";
    if (read(client, request, sizeof request - 1) > 0) {
        const char *upstream = getenv("UPSTREAM");
        char body[256] = "";
        bool is_ok =
            !upstream || strstr(request, " /healthz ") || answers(upstream, body, sizeof body);
        const char *status = is_ok ? "200 OK" : "502 Bad Gateway";
        dprintf(client, "HTTP/1.1 %s\r\nConnection: close\r\nContent-Length: %zu\r\n\r\n%s", status,
                strlen(body), body);
    }
    close(client);
    return NULL;
}

int main(void) {
    sigset_t signals;
    sigemptyset(&signals);
    sigaddset(&signals, SIGTERM);
    sigprocmask(SIG_BLOCK, &signals, NULL);
    signal(SIGPIPE, SIG_IGN);
    struct pollfd stop = {.fd = signalfd(-1, &signals, 0), .events = POLLIN};

    const char *delay = getenv("START_SECONDS");
    if (delay && poll(&stop, 1, 1000 * atoi(delay)) > 0)
        return 0;

    int listener = socket(AF_INET, SOCK_STREAM, 0);
    struct sockaddr_in address = {.sin_family = AF_INET, .sin_port = htons(8080)};
    setsockopt(listener, SOL_SOCKET, SO_REUSEADDR, &(int){1}, sizeof(int));
    if (bind(listener, (struct sockaddr *)&address, sizeof address) || listen(listener, 1024))
        err(1, "cannot listen");

    // The backlog is served before the signal is obeyed.
    struct pollfd events[] = {{.fd = listener, .events = POLLIN}, stop};
    while (poll(events, 2, -1) > 0 && events[0].revents) {
        intptr_t client = accept(listener, NULL, NULL);
        pthread_t thread;
        if (pthread_create(&thread, NULL, serve, (void *)client))
            errx(1, "cannot start a thread");
        pthread_detach(thread);
    }

    close(listener);
    pthread_exit(NULL);
}
