/* Carries out one of the operations of operations.py: reader OPERATION PATH [WORD] [NEW].
 * It exits with status 1 after an error. */
#include <dirent.h>
#include <fcntl.h>
#include <stdio.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <unistd.h>

#define RECENT_S 1577836800 /* The start of 2020. Any later time comes from the clock. */

static int list(const char *path) {
    struct dirent **entries;
    int count = scandir(path, &entries, NULL, alphasort);
    for (int at = 0; at < count; at++) puts(entries[at]->d_name);
    return count < 0;
}

static int show_status(const char *path) {
    struct stat status;
    if (stat(path, &status)) return 1;
    long time_s = status.st_mtime < RECENT_S ? status.st_mtime : RECENT_S;
    printf("%ld %o %ld\n", (long)status.st_size, status.st_mode, time_s);
    return 0;
}

static int show(const char *path) {
    FILE *file = fopen(path, "r");
    if (!file) return 1;
    for (int byte; (byte = getc(file)) != EOF;) putchar(byte);
    return 0;
}

/* No call of `read` reveals this use of a file. */
static int show_mapped(const char *path) {
    struct stat status;
    int descriptor = open(path, O_RDONLY);
    if (descriptor < 0 || fstat(descriptor, &status)) return 1;
    char *bytes = mmap(NULL, status.st_size, PROT_READ, MAP_PRIVATE, descriptor, 0);
    if (bytes == MAP_FAILED) return 1;
    fwrite(bytes, 1, status.st_size, stdout);
    return 0;
}

static int put(const char *path, const char *mode, const char *word) {
    FILE *file = fopen(path, mode);
    return !file || fprintf(file, "%s\n", word) < 0 || fclose(file);
}

int main(int count, char **words) {
    if (count < 3) return 2;
    const char *operation = words[1], *path = words[2];
    if (!strcmp(operation, "list")) return list(path);
    if (!strcmp(operation, "test")) return access(path, R_OK) != 0;
    if (!strcmp(operation, "stat")) return show_status(path);
    if (!strcmp(operation, "read")) return show(path);
    if (!strcmp(operation, "map")) return show_mapped(path);
    if (!strcmp(operation, "overwrite")) return put(path, "w", words[3]);
    if (!strcmp(operation, "append")) return put(path, "a", words[3]);
    if (!strcmp(operation, "edit")) return put(path, "r+", words[3]);
    if (!strcmp(operation, "replace")) return put(words[4], "w", words[3]) || rename(words[4], path);
    if (!strcmp(operation, "rename")) return rename(path, words[3]) != 0;
    if (!strcmp(operation, "remove")) return unlink(path) != 0;
    return 2;
}
