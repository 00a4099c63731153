/* The process that holds a pod's namespaces. As process 1 it needs a handler to be stopped by SIGTERM. */
#include <signal.h>
#include <unistd.h>

static void stop(int) {
    _exit(0);
}

int main(void) {
    signal(SIGTERM, stop);
    for (;;) {
        pause();
    }
}
