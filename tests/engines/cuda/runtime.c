// A stand-in for NVIDIA's libraries. Device memory is host memory, and kernels do nothing.
// It records contexts and device memory per process. build.py makes every other function return 0.
#define _GNU_SOURCE
#include <cuda_runtime_api.h>
#include <dlfcn.h>
#include <pthread.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <unistd.h>

#define DEVICES 2
#define DEVICE_BYTES (8ull << 30)
#define DEVICE_NAME "NVIDIA H100 (stand-in)"
#define GRANULE_BYTES (2 << 20)
#define MAX_REGIONS 4096

// Tests read and set these.
int has_context[DEVICES];
size_t peak_bytes;  // of device memory, on all devices together
int fail_host_register, fail_host_alloc;
long operations;  // copies, kernel launches and waits, outside the main thread

// Contexts and errors

static __thread int current_device;
static __thread cudaError_t last_error;

// Since CUDA 12, selecting a device opens its context. So does any work on the current device.
static cudaError_t open_context(void) { has_context[current_device] = 1; return cudaSuccess; }
#define OPENS_CONTEXT(name) int name##_(void) __asm__(#name); \
                            int name##_(void) { return open_context(); }

static cudaError_t count_operation(void) {
  if (gettid() != getpid()) __sync_add_and_fetch(&operations, 1);
  return open_context();
}
#define IS_OPERATION(name) int name##_(void) __asm__(#name); \
                           int name##_(void) { return count_operation(); }

cudaError_t cudaSetDevice(int device) { current_device = device; return open_context(); }
cudaError_t cudaGetDevice(int *device) { *device = current_device; return 0; }
cudaError_t cudaPeekAtLastError(void) { return last_error; }
cudaError_t cudaGetLastError(void) { cudaError_t error = last_error; last_error = 0; return error; }
const char *cudaGetErrorString(cudaError_t error) { return "out of memory"; }
const char *cudaGetErrorName(cudaError_t error) { return "cudaErrorMemoryAllocation"; }
static cudaError_t fail(void) { open_context(); return last_error = cudaErrorMemoryAllocation; }

int cuDevicePrimaryCtxGetState(int device, unsigned *flags, int *is_active) {
  *flags = 0;
  *is_active = has_context[device];
  return 0;
}
int cuDevicePrimaryCtxRetain(long *context, int device) {
  has_context[device] = 1;
  *context = device + 1;
  return 0;
}
int cuCtxGetCurrent(long *context) {
  *context = has_context[current_device] ? current_device + 1 : 0;
  return 0;
}
static __thread int pushed_devices[8], pushed_count;
int cuDeviceGet(int *handle, int device) { *handle = device; return 0; }
int cuCtxPushCurrent_v2(long context) {
  pushed_devices[pushed_count++] = current_device;
  current_device = context - 1;
  return 0;
}
int cuCtxPopCurrent_v2(long *context) { current_device = pushed_devices[--pushed_count]; return 0; }
int cuCtxSetCurrent(long context) { if (context) current_device = context - 1; return 0; }

// Memory

static struct region { char *start; size_t size; enum cudaMemoryType type; int device; }
    regions[MAX_REGIONS];
static size_t used_bytes;
static pthread_mutex_t regions_lock = PTHREAD_MUTEX_INITIALIZER;

static struct region *find_region(const char *address) {
  for (struct region *each = regions; each < regions + MAX_REGIONS; each++)
    if (each->start <= address && address < each->start + each->size) return each;
  return NULL;
}

static cudaError_t add_region(void *start, size_t size, enum cudaMemoryType type) {
  pthread_mutex_lock(&regions_lock);
  struct region *slot = regions;
  while (slot->size) if (++slot == regions + MAX_REGIONS) abort();
  *slot = (struct region){start, size, type, current_device};
  pthread_mutex_unlock(&regions_lock);
  return open_context();
}

static cudaError_t map_region(void **start, size_t size, enum cudaMemoryType type) {
  int flags = MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE;
  char *mapped = mmap(NULL, size + GRANULE_BYTES, PROT_READ | PROT_WRITE, flags, -1, 0);
  *start = mapped + -(size_t)mapped % GRANULE_BYTES;
  return add_region(*start, size, type);
}

static size_t unmap_region(void *start) {
  struct region *region = find_region(start);
  size_t size = region ? __sync_lock_test_and_set(&region->size, 0) : 0;
  munmap(start, size);
  return size;
}

static cudaError_t count_device_bytes(ssize_t change) {
  size_t used = __sync_add_and_fetch(&used_bytes, change);
  if (used > peak_bytes) peak_bytes = used;
  return open_context();
}

cudaError_t cudaMalloc(void **start, size_t size) {
  if (used_bytes + size > DEVICE_BYTES) return fail();
  count_device_bytes(size);
  return map_region(start, size, cudaMemoryTypeDevice);
}
cudaError_t cudaFree(void *start) { return count_device_bytes(-unmap_region(start)); }

// vLLM reserves addresses for its KV cache, and then adds memory. A handle is the memory's size.
int cuMemGetAllocationGranularity(size_t *size) { *size = GRANULE_BYTES; return 0; }
int cuMemAddressReserve(void **start, size_t size) {
  return map_region(start, size, cudaMemoryTypeDevice);
}
int cuMemAddressFree(void *start) { unmap_region(start); return 0; }
int cuMemCreate(size_t *handle, size_t size) { return count_device_bytes(*handle = size); }
int cuMemRelease(size_t handle) { return count_device_bytes(-handle); }

cudaError_t cudaHostAlloc(void **start, size_t size, unsigned flags) {
  return fail_host_alloc ? fail() : map_region(start, size, cudaMemoryTypeHost);
}
cudaError_t cudaFreeHost(void *start) { unmap_region(start); return open_context(); }
cudaError_t cudaHostRegister(void *start, size_t size, unsigned flags) {
  return fail_host_register ? fail() : add_region(start, size, cudaMemoryTypeHost);
}
cudaError_t cudaHostUnregister(void *start) {
  struct region *region = find_region(start);
  if (!region) return fail();
  region->size = 0;
  return open_context();
}
cudaError_t cudaHostGetDevicePointer(void **device, void *host, unsigned flags) {
  *device = host;
  return open_context();
}
cudaError_t cudaMemGetInfo(size_t *free_bytes, size_t *total_bytes) {
  *total_bytes = DEVICE_BYTES;
  *free_bytes = DEVICE_BYTES - used_bytes;
  return open_context();
}
cudaError_t cudaPointerGetAttributes(struct cudaPointerAttributes *result, const void *address) {
  struct region *region = find_region(address);
  *result = (struct cudaPointerAttributes){0};
  if (region)
    *result = (struct cudaPointerAttributes){
        region->type, region->device, (void *)address, (void *)address};
  return 0;
}
cudaError_t cudaMemcpyAsync(void *to, const void *from, size_t size, enum cudaMemcpyKind kind,
                            cudaStream_t stream) {
  memmove(to, from, size);
  return count_operation();
}
int cuMemHostRegister_v2(void *start, size_t size, unsigned flags) {
  return fail_host_register ? cudaErrorMemoryAllocation : add_region(start, size, cudaMemoryTypeHost);
}
int cuMemHostUnregister(void *start) { return cudaHostUnregister(start); }
int cuMemcpyAsync(char *to, const char *from, size_t size, void *stream) {
  // Each end lies within one allocation or registration.
  if (!find_region(to) || find_region(to) != find_region(to + size - 1)) abort();
  if (!find_region(from) || find_region(from) != find_region(from + size - 1)) abort();
  return cudaMemcpyAsync(to, from, size, cudaMemcpyDefault, stream);
}
static int copy_batch(char **to, char **from, size_t *sizes, size_t count) {
  for (size_t i = 0; i < count; i++) memmove(to[i], from[i], sizes[i]);
  return count_operation();
}
int cuGetProcAddress_v2(const char *name, void **function) {
  *function = strcmp(name, "cuMemcpyBatchAsync") ? NULL : copy_batch;
  return 0;
}
cudaError_t cudaMemsetAsync(void *start, int value, size_t size, cudaStream_t stream) {
  if (size < 16 << 20) memset(start, value, size);  // the pages of a KV cache stay untouched
  return open_context();
}

// Streams, events and kernels

static int make_handle(long *handle) {
  static long last = 4096;
  *handle = __sync_add_and_fetch(&last, 16);
  return open_context();
}
#define MAKES_HANDLE(name) int name##_(long *handle) __asm__(#name); \
                           int name##_(long *handle) { return make_handle(handle); }
MAKES_HANDLE(cudaStreamCreateWithPriority) MAKES_HANDLE(cudaStreamCreateWithFlags)
MAKES_HANDLE(cudaEventCreateWithFlags) MAKES_HANDLE(cublasCreate_v2) MAKES_HANDLE(cublasLtCreate)
MAKES_HANDLE(ncclCommInitRank) MAKES_HANDLE(ncclCommInitRankConfig)

OPENS_CONTEXT(cudaStreamQuery) OPENS_CONTEXT(cudaEventQuery) OPENS_CONTEXT(cudaEventDestroy)
OPENS_CONTEXT(cudaEventRecord) OPENS_CONTEXT(cudaEventRecordWithFlags)
IS_OPERATION(cudaDeviceSynchronize) IS_OPERATION(cudaStreamSynchronize)
IS_OPERATION(cudaStreamWaitEvent) IS_OPERATION(cudaEventSynchronize)
IS_OPERATION(cudaLaunchKernel) IS_OPERATION(__cudaLaunchKernel) IS_OPERATION(cudaLaunchKernelExC)

cudaError_t cudaStreamIsCapturing(cudaStream_t stream, enum cudaStreamCaptureStatus *status) {
  *status = cudaStreamCaptureStatusNone;
  return open_context();
}
cudaError_t cudaStreamGetCaptureInfo(cudaStream_t stream, enum cudaStreamCaptureStatus *status,
                                     unsigned long long *id, cudaGraph_t *graph,
                                     const cudaGraphNode_t **nodes, const cudaGraphEdgeData **edges,
                                     size_t *count) {
  return cudaStreamIsCapturing(stream, status);
}
cudaError_t cudaFuncGetAttributes(struct cudaFuncAttributes *result, const void *kernel) {
  *result = (struct cudaFuncAttributes){
      .maxThreadsPerBlock = 1024, .numRegs = 32, .ptxVersion = 90, .binaryVersion = 90};
  return 0;
}
cudaError_t cudaOccupancyMaxActiveBlocksPerMultiprocessorWithFlags(
    int *blocks, const void *kernel, int threads, size_t shared_bytes, unsigned flags) {
  *blocks = 2;
  return 0;
}
int cublasLtMatmulAlgoGetHeuristic(void *handle, void *operation, void *a, void *b, void *c, void *d,
                                   void *preference, int wanted, void *results, int *found) {
  *found = 1;
  return 0;
}

// Descriptions of the devices and libraries

#define RETURNS_NUMBER(name, value) int name##_(int *result) __asm__(#name); \
                                    int name##_(int *result) { *result = value; return 0; }
RETURNS_NUMBER(cudaGetDeviceCount, DEVICES) RETURNS_NUMBER(nvmlDeviceGetCount_v2, DEVICES)
RETURNS_NUMBER(cudaDriverGetVersion, CUDART_VERSION) RETURNS_NUMBER(ncclGetVersion, 23007)
RETURNS_NUMBER(cudaRuntimeGetVersion, CUDART_VERSION) RETURNS_NUMBER(cuCtxGetDevice, current_device)

cudaError_t cudaGetDeviceProperties(struct cudaDeviceProp *result, int device) {
  *result = (struct cudaDeviceProp){
      .name = DEVICE_NAME, .uuid = {{device}}, .major = 9, .totalGlobalMem = DEVICE_BYTES,
      .multiProcessorCount = 132, .warpSize = 32, .l2CacheSize = 50 << 20,
      .maxThreadsPerBlock = 1024, .maxThreadsPerMultiProcessor = 2048,
      .maxBlocksPerMultiProcessor = 32, .regsPerBlock = 65536, .regsPerMultiprocessor = 65536,
      .sharedMemPerBlock = 49152, .sharedMemPerBlockOptin = 232448,
      .sharedMemPerMultiprocessor = 233472, .maxThreadsDim = {1024, 1024, 64},
      .maxGridSize = {2147483647, 65535, 65535}, .unifiedAddressing = 1, .canMapHostMemory = 1};
  return 0;
}
cudaError_t cudaDeviceGetAttribute(int *value, enum cudaDeviceAttr attribute, int device) {
  switch (attribute) {
    case cudaDevAttrComputeCapabilityMajor: *value = 9; break;
    case cudaDevAttrComputeCapabilityMinor: *value = 0; break;
    case cudaDevAttrMultiProcessorCount: *value = 132; break;
    case cudaDevAttrMaxSharedMemoryPerBlockOptin: *value = 232448; break;
    default: *value = 1024;
  }
  return 0;
}
cudaError_t cudaDeviceGetStreamPriorityRange(int *least, int *greatest) {
  *least = 0;
  *greatest = -5;
  return 0;
}
cudaError_t cudaGetDriverEntryPointByVersion(const char *name, void **function, unsigned version,
                                             unsigned long long flags,
                                             enum cudaDriverEntryPointQueryResult *status) {
  *function = dlsym(dlopen("libcuda.so.1", RTLD_NOW), name);
  if (status) *status = *function ? cudaDriverEntryPointSuccess : cudaDriverEntryPointSymbolNotFound;
  return 0;
}

int nvmlInit(void) { return 0; }
int nvmlDeviceGetHandleByIndex_v2(unsigned device, long *handle) { *handle = device + 1; return 0; }
int nvmlDeviceGetName(long handle, char *name) { strcpy(name, DEVICE_NAME); return 0; }
int nvmlDeviceGetUUID(long handle, char *uuid) {
  sprintf(uuid, "GPU-00000000-0000-0000-0000-%012ld", handle);
  return 0;
}
int nvmlDeviceGetCudaComputeCapability(long handle, int *major, int *minor) {
  *major = 9;
  *minor = 0;
  return 0;
}
int nvmlDeviceGetMemoryInfo(long handle, struct { size_t total, free, used; } *result) {
  result->total = DEVICE_BYTES;
  result->used = used_bytes;
  result->free = DEVICE_BYTES - result->used;
  return 0;
}
