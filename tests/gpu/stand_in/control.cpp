// What a test's script can call through ctypes: faults and counters.
#include <fstream>

#include "communicator.h"

using namespace stand_in;

namespace {

// As on a GPU, the call that enqueues the work succeeds, and a later one reports the error.
void fail_in_stream(cudaError_t error) {
  process().current_stream().enqueue([=] { process().sticky_error = error; });
}

}  // namespace

extern "C" {

// driver_types.h says that this error is detected during execution, and of contained hardware errors that all further
// work of the process returns them. A new process can use the device.
void stand_in_ecc_error() { fail_in_stream(cudaErrorECCUncorrectable); }

// The GPU falls off the bus, for which nvml.h has NVML_ERROR_GPU_IS_LOST. The runtime has no code of its own for that.
// This process gets the sticky one for an exception on the device, and new processes do not enumerate the device.
void stand_in_lose_device() {
  std::ofstream marker(lost_marker(visible_devices()[thread().device]));
  fail_in_stream(cudaErrorLaunchFailure);
}

// It sends nothing and reports no error. Only ncclCommAbort ends it, as nccl.h describes.
void stand_in_hang_next_collective() { process().next_collective_hangs = true; }

// Pending and later collectives hang, and only ncclCommGetAsyncError reports the error.
void stand_in_cut_links() { cut_latest_communicator(); }

long stand_in_synchronizations() { return process().synchronizations; }
long stand_in_bytes_copied_to_pinned() { return process().bytes_copied_to_pinned; }

}  // extern "C"
