// The floor of an HTTP server's CPU time: it answers whatever it reads with one fixed response, and
// has no parser, no peers and no disk. Usage: floor PORT
#include <arpa/inet.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/epoll.h>
#include <unistd.h>

enum { EVENTS = 64 };

static const char response[] = "HTTP/1.1 200 OK\r\ncontent-length: 17\r\n\r\n{\"role\":\"leader\"}";

static void watch(int epoll, int socket) {
    epoll_ctl(epoll, EPOLL_CTL_ADD, socket, &(struct epoll_event){EPOLLIN, {.fd = socket}});
}

int main(int argc, char **argv) {
    int listener = socket(AF_INET, SOCK_STREAM, 0), epoll = epoll_create1(0);
    struct sockaddr_in address = {.sin_family = AF_INET,
                                  .sin_port = htons(argc > 1 ? atoi(argv[1]) : 0),
                                  .sin_addr = {htonl(INADDR_LOOPBACK)}};
    if (bind(listener, (struct sockaddr *)&address, sizeof address) || listen(listener, SOMAXCONN)) {
        perror("floor: cannot listen");
        return 1;
    }
    watch(epoll, listener);
    for (;;) {
        struct epoll_event events[EVENTS];
        char request[4096];
        for (int i = epoll_wait(epoll, events, EVENTS, -1); i-- > 0;) {
            int ready = events[i].data.fd;
            if (ready == listener)
                watch(epoll, accept(listener, NULL, NULL));
            else if (read(ready, request, sizeof request) <= 0 ||
                     send(ready, response, sizeof response - 1, MSG_NOSIGNAL) < 0)
                close(ready);
        }
    }
}
