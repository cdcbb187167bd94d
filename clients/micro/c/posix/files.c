/* The library's files, in the folder `flash`. */
#include "board.h"

#include <errno.h>
#include <fcntl.h>
#include <stdio.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

#define FOLDER "flash"

static const char *const PATHS[HIERFL_FILE_COUNT] = {
    FOLDER "/model-0.bin", FOLDER "/model-1.bin", FOLDER "/round-0.bin", FOLDER "/round-1.bin",
    FOLDER "/round-2.bin", FOLDER "/summary.bin", FOLDER "/samples.bin",
};

static int descriptors[HIERFL_FILE_COUNT] = {-1, -1, -1, -1, -1, -1, -1};

static bool report_failure(hierfl_file file) {
    fprintf(stderr, "%s: %s\n", PATHS[file], strerror(errno));
    return false;
}

bool read_file(void *context, hierfl_file file, uint32_t offset, void *data, size_t size) {
    (void)context;
    if (descriptors[file] < 0) {
        descriptors[file] = open(PATHS[file], O_RDONLY);
    }
    return pread(descriptors[file], data, size, offset) == (ssize_t)size;
}

bool write_file(void *context, hierfl_file file, uint32_t offset, const void *data, size_t size) {
    (void)context;
    if (!offset) {
        close(descriptors[file]);
        mkdir(FOLDER, 0700);
        descriptors[file] = open(PATHS[file], O_RDWR | O_CREAT | O_TRUNC, 0600);
        if (descriptors[file] < 0) {
            return report_failure(file);
        }
    }
    errno = ENOSPC; /* a short write sets no error */
    return pwrite(descriptors[file], data, size, offset) == (ssize_t)size || report_failure(file);
}

bool finish_file(void *context, hierfl_file file) {
    (void)context;
    int folder = open(FOLDER, O_RDONLY); /* a new file's name must survive a power cut, too */
    fsync(folder);
    close(folder);
    return !fsync(descriptors[file]) || report_failure(file);
}
