// Prints each UDP datagram for a port as "SENDER: TEXT".
// Usage: receiver PORT [MULTICAST_GROUP INTERFACE]
#include <arpa/inet.h>
#include <err.h>
#include <net/if.h>
#include <stdio.h>
#include <stdlib.h>

int main(int argc, char **argv) {
    int udp = socket(AF_INET, SOCK_DGRAM, 0);
    struct sockaddr_in address = {.sin_family = AF_INET, .sin_port = htons(atoi(argv[1]))};
    if (bind(udp, (struct sockaddr *)&address, sizeof address))
        err(1, "cannot bind port %s", argv[1]);

    if (argc == 4) {
        struct ip_mreqn group = {
            .imr_multiaddr.s_addr = inet_addr(argv[2]),
            .imr_ifindex = if_nametoindex(argv[3]),
        };
        if (!group.imr_ifindex)
            err(1, "cannot find %s", argv[3]);
        if (setsockopt(udp, IPPROTO_IP, IP_ADD_MEMBERSHIP, &group, sizeof group))
            err(1, "cannot join %s", argv[2]);
    }

    for (;;) {
        char text[500];
        struct sockaddr_in sender;
        socklen_t size = sizeof sender;
        int length = recvfrom(udp, text, sizeof text, 0, (struct sockaddr *)&sender, &size);
        if (length < 0)
            err(1, "cannot receive");

        printf("%s: %.*s\n", inet_ntoa(sender.sin_addr), length, text);
        fflush(stdout);
    }
}
