/* Preloaded into the supervisor. Counts its use of glibc's heap in the shared file $HEAP_COUNTERS. */
#include <fcntl.h>
#include <malloc.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <unistd.h>

void *__libc_malloc(size_t), *__libc_calloc(size_t, size_t), *__libc_realloc(void *, size_t);
void *__libc_memalign(size_t, size_t), __libc_free(void *);

static struct { _Atomic int64_t allocations, allocated_bytes, live_bytes; } initial, *counters = &initial;

__attribute__((constructor)) static void map_counters(void) {
    int fd = open(getenv("HEAP_COUNTERS"), O_RDWR | O_CREAT, 0600);
    if (fd < 0 || ftruncate(fd, sizeof *counters) < 0) abort();
    counters = mmap(NULL, sizeof *counters, PROT_READ | PROT_WRITE, MAP_SHARED, fd, 0);
    if (counters == MAP_FAILED) abort();
    close(fd);
}

static void *allocated(void *block) {
    counters->allocations += 1;
    counters->allocated_bytes += malloc_usable_size(block);
    counters->live_bytes += malloc_usable_size(block);
    return block;
}

static void *released(void *block) {
    counters->live_bytes -= malloc_usable_size(block);
    return block;
}

void *malloc(size_t size) { return allocated(__libc_malloc(size)); }
void *calloc(size_t count, size_t size) { return allocated(__libc_calloc(count, size)); }
void *realloc(void *block, size_t size) { return allocated(__libc_realloc(released(block), size)); }
void free(void *block) { __libc_free(released(block)); }

int posix_memalign(void **block, size_t alignment, size_t size) {
    *block = allocated(__libc_memalign(alignment, size));
    return *block == NULL;
}
