// How communicators begin, exchange messages, and end.
#include "communicator.h"

#include <algorithm>
#include <cstdio>
#include <fstream>
#include <set>
#include <sstream>
#include <thread>

using namespace stand_in;
using namespace std::chrono_literals;
using std::to_string;

void ncclComm::check_use(const char* function) const {
  if (!is_freed) return;
  std::fprintf(stderr, "CUDA stand-in: %s on a communicator that ncclCommAbort has freed\n", function);
  std::abort();
}

std::string ncclComm::next_tag(const std::string& series) { return series + "-" + to_string(counts[series]++); }

std::filesystem::path ncclComm::file_of(const std::string& tag, int sender, int receiver) const {
  return folder / (tag + "-from-" + to_string(sender) + "-to-" + to_string(receiver));
}

void ncclComm::send(const std::string& tag, int peer, std::string_view bytes) const {
  wait_until([&] { return !is_cut; });
  if (is_aborted) throw Aborted();
  std::string file = file_of(tag, rank, peer);
  std::ofstream(file + ".partial") << bytes;
  std::filesystem::rename(file + ".partial", file);
}

std::string ncclComm::receive(const std::string& tag, int peer) const {
  auto file = file_of(tag, peer, rank);
  wait_until([&] { return !is_cut && exists(file); });
  std::string bytes(file_size(file), '\0');
  std::ifstream(file).read(bytes.data(), bytes.size());
  remove(file);
  return bytes;
}

bool ncclComm::has_message(const std::string& tag) const {
  for (int peer = 0; peer < size; ++peer) {
    if (exists(file_of(tag, peer, rank))) return true;
  }
  return false;
}

std::vector<std::string> ncclComm::all_gather(const std::string& tag, std::string_view bytes) const {
  for (int peer = 0; peer < size; ++peer) {
    if (peer != rank) send(tag, peer, bytes);
  }
  std::vector<std::string> all;
  for (int peer = 0; peer < size; ++peer) all.push_back(peer == rank ? std::string(bytes) : receive(tag, peer));
  return all;
}

void ncclComm::wait_until(const std::function<bool()>& condition) const {
  for (auto pause = 100us; !condition(); pause = std::min(2 * pause, 5000us)) {
    if (is_aborted || process().sticky_error) throw Aborted();
    std::this_thread::sleep_for(pause);
  }
}

namespace {

constexpr auto ABORT_TIME = 300ms;
std::atomic<ncclComm_t> latest;

// As NCCL does, it reads the variable with the first communicator.
bool connects_at_runtime() {
  static const bool value = !getenv("NCCL_RUNTIME_CONNECT") || atoi(getenv("NCCL_RUNTIME_CONNECT"));
  return value;
}

void meet_peers(ncclComm_t comm, int device) {
  try {
    auto devices = comm->all_gather("device", to_string(device));
    bool share_a_device = std::set(devices.begin(), devices.end()).size() < devices.size();
    comm->status = share_a_device ? ncclInvalidUsage : ncclSuccess;
  } catch (ncclComm::Aborted) {
    comm->status = ncclInternalError;
  }
}

// Its memory is never released, since queued work may refer to it.
ncclResult_t connect(ncclComm_t* comm, const std::filesystem::path& folder, int rank, int size, ncclConfig_t* config) {
  if (context_call([] {}) != cudaSuccess) return ncclUnhandledCudaError;
  create_directory(folder);
  connects_at_runtime();
  latest = *comm = new ncclComm{folder, rank, size};
  std::thread meeting(meet_peers, *comm, visible_devices()[thread().device]);
  if (config && config->blocking == 0) {
    meeting.detach();
    return ncclInProgress;
  }
  meeting.join();
  return (*comm)->status;
}

}  // namespace

void cut_latest_communicator() { latest.load()->is_cut = true; }

extern "C" {

int stand_in_connects_at_runtime() { return connects_at_runtime(); }

ncclResult_t ncclGetUniqueId(ncclUniqueId* id) {
  std::string folder = machine_folder() / "nccl-XXXXXX";
  if (!mkdtemp(folder.data())) return ncclSystemError;
  *id = {};
  std::filesystem::path(folder).filename().string().copy(id->internal, sizeof id->internal);
  return ncclSuccess;
}

ncclResult_t ncclCommInitRankConfig(ncclComm_t* comm, int size, ncclUniqueId id, int rank, ncclConfig_t* config) {
  return connect(comm, machine_folder() / id.internal, rank, size, config);
}

ncclResult_t ncclCommInitRank(ncclComm_t* comm, int size, ncclUniqueId id, int rank) {
  return ncclCommInitRankConfig(comm, size, id, rank, nullptr);
}

ncclResult_t ncclCommSplit(ncclComm_t parent, int color, int key, ncclComm_t* comm, ncclConfig_t* config) try {
  std::string tag = parent->next_tag("split");
  auto wishes = parent->all_gather(tag, to_string(color) + " " + to_string(key));
  *comm = nullptr;
  if (color == NCCL_SPLIT_NOCOLOR) return ncclSuccess;
  int rank = 0, size = 0;
  for (int peer = 0; peer < parent->size; ++peer) {
    int its_color, its_key;
    std::istringstream(wishes[peer]) >> its_color >> its_key;
    if (its_color != color) continue;
    ++size;
    if (std::pair(its_key, peer) < std::pair(key, parent->rank)) ++rank;
  }
  return connect(comm, parent->folder / (tag + "-color-" + to_string(color)), rank, size, config);
} catch (ncclComm::Aborted) {
  return ncclInternalError;
}

ncclResult_t ncclCommGetAsyncError(ncclComm_t comm, ncclResult_t* status) {
  comm->check_use(__func__);
  *status = comm->is_cut ? ncclRemoteError : comm->status.load();
  return ncclSuccess;
}

ncclResult_t ncclCommCount(ncclComm_t comm, int* size) {
  *size = comm->size;
  return ncclSuccess;
}

ncclResult_t ncclCommUserRank(ncclComm_t comm, int* rank) {
  *rank = comm->rank;
  return ncclSuccess;
}

// Pending operations end without an error, and leave their outputs as they were.
ncclResult_t ncclCommAbort(ncclComm_t comm) {
  if (!comm) return ncclSuccess;
  comm->check_use(__func__);
  comm->is_freed = comm->is_aborted = true;
  comm->last_operation.poll();  // what is queued runs now
  std::this_thread::sleep_for(ABORT_TIME);
  return ncclSuccess;
}

ncclResult_t ncclCommRevoke(ncclComm_t comm, int) {
  if (comm) comm->is_aborted = true;
  return ncclSuccess;
}

ncclResult_t ncclCommFinalize(ncclComm_t comm) {
  if (!comm) return ncclSuccess;
  comm->check_use(__func__);
  comm->last_operation.wait();
  return ncclSuccess;
}

ncclResult_t ncclCommDestroy(ncclComm_t comm) { return ncclCommFinalize(comm); }

ncclResult_t ncclCommRegister(ncclComm_t, void* buffer, size_t, void** handle) {
  *handle = buffer;
  return ncclSuccess;
}

ncclResult_t ncclCommDeregister(ncclComm_t, void*) { return ncclSuccess; }

}  // extern "C"
