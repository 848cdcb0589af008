// Creates a TUN device and sends every packet that is routed to it back into the kernel after a
// delay. It stands in for netem, which many kernels lack. Usage: delay DEVICE MICROSECONDS
#define _GNU_SOURCE
#include <err.h>
#include <fcntl.h>
#include <linux/if.h>
#include <linux/if_tun.h>
#include <poll.h>
#include <sched.h>
#include <stdlib.h>
#include <string.h>
#include <sys/ioctl.h>
#include <sys/prctl.h>
#include <time.h>
#include <unistd.h>

struct packet {
    struct packet *next;
    long long due_ns;
    size_t size;
    char bytes[];
};

static long long now_ns(void) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return now.tv_sec * 1000000000LL + now.tv_nsec;
}

int main(int argc, char **argv) {
    if (argc != 3) errx(2, "usage: delay DEVICE MICROSECONDS");
    long long delay_ns = atoll(argv[2]) * 1000;
    // With the virtio header, checksums stay offloaded, as they are on loopback.
    struct ifreq request = {.ifr_flags = IFF_TUN | IFF_NO_PI | IFF_VNET_HDR};
    strncpy(request.ifr_name, argv[1], IFNAMSIZ - 1);
    int tun = open("/dev/net/tun", O_RDWR | O_NONBLOCK);
    if (tun < 0 || ioctl(tun, TUNSETIFF, &request) || ioctl(tun, TUNSETOFFLOAD, TUN_F_CSUM))
        err(1, "cannot create a TUN device");
    // A network does not wait for a busy CPU. Real-time priority requires root.
    sched_setscheduler(0, SCHED_FIFO, &(struct sched_param){.sched_priority = 1});
    prctl(PR_SET_TIMERSLACK, 1);

    static char buffer[1 << 17];
    struct packet *first = NULL, *last = NULL;
    for (;;) {
        for (ssize_t size; (size = read(tun, buffer, sizeof buffer)) > 0;) {
            struct packet *packet = malloc(sizeof *packet + size);
            if (!packet) err(1, "cannot queue a packet");
            *packet = (struct packet){.due_ns = now_ns() + delay_ns, .size = size};
            memcpy(packet->bytes, buffer, size);
            *(first ? &last->next : &first) = packet;
            last = packet;
        }
        long long wait_ns = first ? first->due_ns - now_ns() : 1000000000;
        if (wait_ns > 0) {
            struct timespec timeout = {wait_ns / 1000000000, wait_ns % 1000000000};
            ppoll(&(struct pollfd){.fd = tun, .events = POLLIN}, 1, &timeout, NULL);
        } else {
            struct packet *packet = first;
            first = packet->next;
            if (write(tun, packet->bytes, packet->size) < 0) warn("cannot deliver a packet");
            free(packet);
        }
    }
}
