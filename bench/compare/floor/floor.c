// A minimal server that gives a lower bound for a node's CPU time. It has one thread and no parser, and sends the same
// fixed response to every request. The one exception is a registration in the app "alone", which is first replicated
// and synced to disk on two of three nodes. The first node is always the leader.
//
// Usage: floor PORT FILE NUMBER PEER_PORT_1 PEER_PORT_2 PEER_PORT_3
#include <arpa/inet.h>
#include <fcntl.h>
#include <netinet/tcp.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/epoll.h>
#include <unistd.h>

enum { EVENTS = 64, NODES = 3, LEADER = 0, FILE_BYTES = 4 << 20 };

// A message that nodes send to each other and write to their files.
struct message {
    enum { FORWARD, APPEND, APPENDED, COMMITTED } kind;
    // The node that the client is connected to, and the client's socket on that node.
    int node, client;
    int index;
    char padding[284];
};

static const char response[] = "HTTP/1.1 200 OK\r\ncontent-length: 17\r\n\r\n{\"role\":\"leader\"}";
static const char replicated[] = "PUT /v1/apps/alone/";

static int epoll, file, own, peers[NODES], appended, committed;
static char **peer_ports;

static int checked(int result, const char *action) {
    if (result < 0) {
        perror(action);
        exit(1);
    }
    return result;
}

static struct sockaddr_in address_of(const char *port) {
    return (struct sockaddr_in){AF_INET, htons(atoi(port)), {htonl(INADDR_LOOPBACK)}};
}

static int watch(int socket, int is_from_peer) {
    epoll_ctl(epoll, EPOLL_CTL_ADD, socket, &(struct epoll_event){EPOLLIN, {.u64 = socket * 2 + is_from_peer}});
    return socket;
}

static int listen_at(const char *port, int is_for_peers) {
    struct sockaddr_in address = address_of(port);
    int listener = socket(AF_INET, SOCK_STREAM, 0);
    checked(bind(listener, (struct sockaddr *)&address, sizeof address), "floor: cannot bind");
    checked(listen(listener, SOMAXCONN), "floor: cannot listen");
    return watch(listener, is_for_peers);
}

static void tell(int node, struct message message, int kind) {
    if (!peers[node]) {
        struct sockaddr_in address = address_of(peer_ports[node]);
        peers[node] = socket(AF_INET, SOCK_STREAM, 0);
        setsockopt(peers[node], IPPROTO_TCP, TCP_NODELAY, &(int){1}, sizeof(int));
        checked(connect(peers[node], (struct sockaddr *)&address, sizeof address), "floor: cannot connect");
    }
    message.kind = kind;
    checked(send(peers[node], &message, sizeof message, MSG_NOSIGNAL), "floor: cannot send");
}

static void store(struct message message) {
    off_t offset = message.index % (FILE_BYTES / sizeof message) * sizeof message;
    checked(pwrite(file, &message, sizeof message, offset), "floor: cannot write");
    checked(fdatasync(file), "floor: cannot sync");
}

static void respond(int client) { send(client, response, sizeof response - 1, MSG_NOSIGNAL); }

static void handle(struct message message) {
    if (message.kind == FORWARD && own != LEADER) {
        tell(LEADER, message, FORWARD);
    } else if (message.kind == FORWARD) {
        message.index = ++appended;
        tell(1, message, APPEND);
        tell(2, message, APPEND);
        store(message);
    } else if (message.kind == APPEND) {
        store(message);
        tell(LEADER, message, APPENDED);
    } else if (message.kind == COMMITTED || message.index > committed) {
        committed = message.index;
        message.node == own ? respond(message.client) : tell(message.node, message, COMMITTED);
    }
}

int main(int argc, char **argv) {
    static char page[4096];
    if (argc != 4 + NODES)
        return 2;
    // Preallocate the file, because syncing a growing file would also have to write its size.
    file = checked(open(argv[2], O_CREAT | O_WRONLY, 0600), "floor: cannot open its file");
    for (int at = 0; at < FILE_BYTES; at += sizeof page)
        checked(write(file, page, sizeof page), "floor: cannot write");
    checked(fsync(file), "floor: cannot sync");
    own = atoi(argv[3]) - 1, peer_ports = argv + 4, epoll = epoll_create1(0);
    int for_peers = listen_at(peer_ports[own], 1), for_clients = listen_at(argv[1], 0);
    for (;;) {
        struct epoll_event events[EVENTS];
        struct message message;
        char request[4096];
        for (int i = epoll_wait(epoll, events, EVENTS, -1); i-- > 0;) {
            int ready = events[i].data.u64 / 2, is_peer = events[i].data.u64 % 2;
            if (ready == for_peers || ready == for_clients)
                watch(accept(ready, NULL, NULL), is_peer);
            else if (is_peer ? recv(ready, &message, sizeof message, MSG_WAITALL) != sizeof message
                             : read(ready, request, sizeof request) <= 0)
                close(ready);
            else if (is_peer)
                handle(message);
            else if (memcmp(request, replicated, sizeof replicated - 1) == 0)
                handle((struct message){FORWARD, own, ready});
            else
                respond(ready);
        }
    }
}
