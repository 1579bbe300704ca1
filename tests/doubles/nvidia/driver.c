/* A stand-in for NVIDIA's driver: the parts of NVML and of CUDA's driver API that the grid and its
 * tests call. The signatures, structures and error codes follow nvml.h and cuda.h.
 *
 * The state is in FOLDER, which is given at compile time. `__init__.py` writes it.
 *
 * - The file "cards" has a line for each GPU, and is read anew by each call.
 * - The existence of "hangs", "host-ids" or "no-samples" switches that behaviour on.
 * - A process with a context holds read locks on ranges of the empty file "locks". The position of
 *   a range encodes the device and the process, and its length the memory. The kernel thus forgets
 *   the process when it exits, and tells its id, even across a sandbox that can write nothing.
 */
#define _GNU_SOURCE
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>
#include <unistd.h>

typedef unsigned long long u64;
enum { CARDS_MAX = 8, PARTS_MAX = 7, PROCESSES_MAX = 64, MIB = 1 << 20, CONTEXT_MIB = 300 };
enum { PROHIBITED = 2, EXCLUSIVE_PROCESS = 3, BUSY_PERCENT = 45, HOST_IDS = 1 << 30, DESKTOP_PID = 1 };
enum { CONTEXT_US = 250000 }; /* A real context takes at least this long to create. */
enum { MEMORY_LOCK, BUSY_LOCK };

typedef struct { char name[96]; int mib, mode, parts, is_lost, desktop_mib; } Card;
typedef struct { unsigned pid, key; int mib; } User;

static Card cards[CARDS_MAX];

static int read_cards(void) {
    FILE *file = fopen(FOLDER "/cards", "r");
    int count = 0;
    for (Card *card = cards; file && count < CARDS_MAX; card++, count++)
        if (fscanf(file, "%d %d %d %d %d %95[^\n]", &card->mib, &card->mode, &card->parts,
                   &card->is_lost, &card->desktop_mib, card->name) != 6)
            break;
    if (file) fclose(file);
    return count;
}

/* A device is 1 + 8 * card for a whole GPU. Its partitions have the following numbers. */
static Card *card_of(long device) { return &cards[(device - 1) / 8]; }
static int is_part(long device) { return (device - 1) % 8 != 0; }
static int mib_of(long device) { return card_of(device)->mib / (is_part(device) ? 8 : 1); }
static int has_desktop(long device) { return !is_part(device) && card_of(device)->desktop_mib; }
static int is_on(const char *path) { return access(path, F_OK) == 0; }

static void uuid_of(long device, char *text) {
    sprintf(text, "%s-%08lx-0000-0000-0000-000000000000", is_part(device) ? "MIG" : "GPU", device);
}

/* Closing any descriptor of the file would release the process's locks, so it is opened once. */
static int locks(void) {
    static int fd = -1;
    return fd >= 0 ? fd : (fd = open(FOLDER "/locks", O_RDONLY | O_CLOEXEC));
}

static off_t range_of(long device, int kind) { return (off_t)(device * 2 + kind) << 52; }

/* F_GETLK finds any one lock in a range, so the search goes on at both of its sides. */
static int find_users(off_t start, off_t end, User *users, int count) {
    struct flock lock = {.l_type = F_WRLCK, .l_start = start, .l_len = end - start};
    if (start >= end || count == PROCESSES_MAX || fcntl(locks(), F_GETLK, &lock) || lock.l_type == F_UNLCK)
        return count;
    unsigned key = lock.l_start >> 24 & 0xFFFFFFF;
    unsigned pid = lock.l_pid && !is_on(FOLDER "/host-ids") ? (unsigned)lock.l_pid : HOST_IDS + key;
    users[count] = (User){pid, key, lock.l_len};
    count = find_users(start, lock.l_start, users, count + 1);
    return find_users(lock.l_start + lock.l_len, end, users, count);
}

static int users_of(long device, int kind, User *users) {
    return find_users(range_of(device, kind), range_of(device, kind + 1), users, 0);
}

static int used_mib(long device) {
    User users[PROCESSES_MAX];
    int mib = is_part(device) ? 0 : card_of(device)->desktop_mib;
    for (int i = users_of(device, MEMORY_LOCK, users); i--;) mib += users[i].mib;
    return mib;
}

/* ---- NVML ---- */

enum { INVALID_ARGUMENT = 2, NOT_SUPPORTED = 3, NOT_FOUND = 6, INSUFFICIENT_SIZE = 7, IS_LOST = 15 };
typedef struct { u64 total, free, used; } Memory;
typedef struct { unsigned pid; u64 used_bytes; unsigned gpu_instance, compute_instance; } Process;
typedef struct { unsigned pid; u64 time_us; unsigned sm, memory, encoder, decoder; } Sample;

static int status_of(long device) {
    while (is_on(FOLDER "/hangs")) usleep(20000);
    return (device - 1) / 8 >= read_cards() ? INVALID_ARGUMENT : card_of(device)->is_lost ? IS_LOST : 0;
}
#define CHECK(device) do { int status = status_of(device); if (status) return status; } while (0)

int nvmlInitWithFlags(unsigned flags) { return 0; }
int nvmlSystemGetCudaDriverVersion(int *version) { *version = 12040; return 0; }
int nvmlShutdown(void) { return 0; }
const char *nvmlErrorString(int code) { return "an error of the stand-in"; }
int nvmlDeviceGetCount_v2(unsigned *count) { status_of(1); *count = read_cards(); return 0; }
int nvmlDeviceGetHandleByIndex_v2(unsigned index, long *device) { return status_of(*device = 1 + 8 * index); }
int nvmlDeviceGetUUID(long device, char *text, unsigned size) { CHECK(device); uuid_of(device, text); return 0; }
int nvmlDeviceGetComputeMode(long device, int *mode) { CHECK(device); *mode = card_of(device)->mode; return 0; }

int nvmlDeviceGetName(long device, char *text, unsigned size) {
    CHECK(device);
    snprintf(text, size, "%s%s", card_of(device)->name, is_part(device) ? " MIG 1g" : "");
    return 0;
}

int nvmlDeviceGetMemoryInfo(long device, Memory *memory) {
    CHECK(device);
    memory->total = (u64)mib_of(device) * MIB;
    memory->used = (u64)used_mib(device) * MIB;
    memory->free = memory->total - memory->used;
    return 0;
}

int nvmlDeviceGetMigMode(long device, unsigned *current, unsigned *pending) {
    CHECK(device);
    *current = *pending = 1;
    return card_of(device)->parts ? 0 : NOT_SUPPORTED;
}

int nvmlDeviceGetMaxMigDeviceCount(long device, unsigned *count) { *count = PARTS_MAX; return status_of(device); }

int nvmlDeviceGetMigDeviceHandleByIndex(long device, unsigned index, long *part) {
    CHECK(device);
    *part = device + 1 + index;
    return (int)index < card_of(device)->parts ? 0 : NOT_FOUND;
}

int nvmlDeviceGetUtilizationRates(long device, unsigned *rates) {
    User users[PROCESSES_MAX];
    CHECK(device);
    int percent = 2 * BUSY_PERCENT * users_of(device, BUSY_LOCK, users) + (card_of(device)->desktop_mib ? 5 : 0);
    rates[0] = rates[1] = percent > 100 ? 100 : percent;
    return card_of(device)->parts ? NOT_SUPPORTED : 0;
}

int nvmlDeviceGetComputeRunningProcesses_v3(long device, unsigned *count, Process *processes) {
    User users[PROCESSES_MAX];
    CHECK(device);
    unsigned room = *count;
    if (has_desktop(device)) users[0] = (User){DESKTOP_PID, 0, card_of(device)->desktop_mib};
    *count = find_users(range_of(device, MEMORY_LOCK), range_of(device, BUSY_LOCK), users, has_desktop(device));
    if (*count > room) return INSUFFICIENT_SIZE;
    for (unsigned i = 0; i < *count; i++)
        processes[i] = (Process){users[i].pid, (u64)users[i].mib * MIB, ~0u, ~0u};
    return 0;
}

/* Like a file manager on a real desktop, this process is listed as one that computes too. */
int nvmlDeviceGetGraphicsRunningProcesses_v3(long device, unsigned *count, Process *processes) {
    CHECK(device);
    unsigned room = *count;
    if ((*count = has_desktop(device)) > room) return INSUFFICIENT_SIZE;
    if (*count) processes[0] = (Process){DESKTOP_PID, (u64)card_of(device)->desktop_mib * MIB, ~0u, ~0u};
    return 0;
}

int nvmlDeviceGetProcessUtilization(long device, Sample *samples, unsigned *count, u64 since_us) {
    User users[PROCESSES_MAX];
    CHECK(device);
    if (card_of(device)->parts || is_on(FOLDER "/no-samples")) return NOT_SUPPORTED;
    if (!samples) return *count = PROCESSES_MAX, INSUFFICIENT_SIZE;
    *count = users_of(device, BUSY_LOCK, users);
    for (unsigned i = 0; i < *count; i++)
        samples[i] = (Sample){users[i].pid, time(NULL) * 1000000ULL, 2 * BUSY_PERCENT / *count};
    return *count ? 0 : NOT_FOUND;
}

/* ---- CUDA ---- */

enum { OUT_OF_MEMORY = 2, NOT_INITIALIZED = 3, UNAVAILABLE = 46, NO_DEVICE = 100, INVALID_DEVICE = 101 };
enum { INVALID_CONTEXT = 201 };

static long visible[CARDS_MAX * 8], current;
static int visible_count = -1, own_mib;
static unsigned own_key;

static void hold(int kind, int length) {
    struct flock lock = {.l_type = F_RDLCK, .l_len = length};
    lock.l_start = range_of(current, kind) + ((off_t)own_key << 24);
    fcntl(locks(), F_SETLK, &lock);
}

/* CUDA's numbers skip the GPUs that are lost, and a GPU with partitions stands for the first. */
static long named(const char *word) {
    char uuid[64], *end;
    long number = strtol(word, &end, 10);
    int count = read_cards();
    for (long card = 1; card <= 8 * count; card += 8) {
        if (card_of(card)->is_lost) continue;
        for (long device = card; device <= card + card_of(card)->parts; device++) {
            uuid_of(device, uuid);
            if (*end ? !strncmp(uuid, word, strlen(word)) : device == card && !number--)
                return device == card && card_of(card)->parts ? card + 1 : device;
        }
    }
    return 0;
}

/* The variable is read once. The list ends at its first invalid entry. */
int cuInit(unsigned flags) {
    while (is_on(FOLDER "/hangs")) usleep(20000);
    if (visible_count < 0) {
        char *list = getenv("CUDA_VISIBLE_DEVICES");
        char *word = strtok(strdup(list ? list : "0,1,2,3,4,5,6,7"), ",");
        for (visible_count = 0; word && (visible[visible_count] = named(word)); word = strtok(NULL, ","))
            visible_count++;
    }
    return visible_count ? 0 : NO_DEVICE;
}

int cuDeviceGetCount(int *count) { *count = visible_count; return visible_count > 0 ? 0 : NOT_INITIALIZED; }
int cuDeviceGet(int *device, int ordinal) { *device = ordinal; return ordinal < visible_count ? 0 : INVALID_DEVICE; }

int cuDevicePrimaryCtxRetain(long *context, int ordinal) {
    User users[PROCESSES_MAX];
    if (ordinal >= visible_count) return INVALID_DEVICE;
    *context = visible[ordinal];
    if (current == *context) return 0;
    read_cards();
    int mode = card_of(*context)->mode;
    if (mode == PROHIBITED || (mode == EXCLUSIVE_PROCESS && users_of(*context, MEMORY_LOCK, users)))
        return UNAVAILABLE;
    getentropy(&own_key, sizeof own_key);
    own_key &= 0xFFFFFFF;
    current = *context;
    hold(MEMORY_LOCK, own_mib = CONTEXT_MIB);
    usleep(CONTEXT_US);
    return 0;
}

int cuCtxSetCurrent(long context) { return context == current ? 0 : INVALID_CONTEXT; }

/* Only the first bytes of an allocation exist. */
int cuMemAlloc_v2(u64 *address, size_t size) {
    if (!current) return INVALID_CONTEXT;
    int mib = (size + MIB - 1) / MIB;
    if (used_mib(current) + own_mib + mib > mib_of(current)) return OUT_OF_MEMORY;
    hold(MEMORY_LOCK, own_mib += mib);
    *address = (u64)calloc(1, 64);
    return 0;
}

int cuMemcpyHtoD_v2(u64 target, const void *source, size_t size) { memcpy((void *)target, source, size); return 0; }
int cuMemcpyDtoH_v2(void *target, u64 source, size_t size) { memcpy(target, (void *)source, size); return 0; }
int cuModuleLoadData(void **module, const void *image) { return current ? 0 : INVALID_CONTEXT; }
int cuModuleGetFunction(void **function, void *module, const char *name) { return 0; }

/* Every kernel adds 1 to the number at its first argument. The process then counts as computing. */
int cuLaunchKernel(void *function, unsigned grid_x, unsigned grid_y, unsigned grid_z, unsigned block_x,
                   unsigned block_y, unsigned block_z, unsigned shared_bytes, void *stream,
                   void **parameters, void **extra) {
    if (!current) return INVALID_CONTEXT;
    if (parameters) ++**(unsigned **)parameters[0];
    hold(BUSY_LOCK, 1);
    return 0;
}

int cuGetErrorName(int code, const char **name) {
    *name = code == OUT_OF_MEMORY ? "CUDA_ERROR_OUT_OF_MEMORY"
          : code == UNAVAILABLE   ? "CUDA_ERROR_DEVICE_UNAVAILABLE"
          : code == NO_DEVICE     ? "CUDA_ERROR_NO_DEVICE" : NULL;
    return *name ? 0 : 1;
}

/* This is not part of CUDA. It tells a test which GPU the process has really got. */
int stand_in_card(void) { return (current - 1) / 8; }
