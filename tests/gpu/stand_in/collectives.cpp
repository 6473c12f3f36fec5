// NCCL's operations. In a collective each rank gets the inputs of all, and computes its own output from them.
#include <c10/util/BFloat16.h>
#include <c10/util/Half.h>

#include <cstring>
#include <stdexcept>
#include <utility>

#include "communicator.h"

using namespace stand_in;

namespace {

using Inputs = std::vector<std::string>;

// Calls `function` with a value of the C++ type.
template <class Function>
auto with_type(ncclDataType_t type, Function function) {
  switch (type) {
    case ncclInt8: return function(int8_t());
    case ncclUint8: return function(uint8_t());
    case ncclInt32: return function(int32_t());
    case ncclUint32: return function(uint32_t());
    case ncclInt64: return function(int64_t());
    case ncclUint64: return function(uint64_t());
    case ncclFloat16: return function(c10::Half());
    case ncclBfloat16: return function(c10::BFloat16());
    case ncclFloat32: return function(float());
    case ncclFloat64: return function(double());
    default: throw std::invalid_argument("the stand-in for NCCL lacks this data type");
  }
}

size_t bytes_of(size_t count, ncclDataType_t type) {
  return count * with_type(type, [](auto value) { return sizeof value; });
}

template <class T>
T combine(T left, T right, ncclRedOp_t op) {
  switch (op) {
    case ncclSum:
    case ncclAvg: return left + right;
    case ncclProd: return left * right;
    case ncclMax: return left < right ? right : left;
    case ncclMin: return right < left ? right : left;
    default: throw std::invalid_argument("the stand-in for NCCL lacks this reduction");
  }
}

// Reduces the elements from `first` on, in the order of the ranks. Each partial result is rounded to the type.
void reduce(const Inputs& inputs, size_t first, size_t count, void* output, ncclDataType_t type, ncclRedOp_t op) {
  with_type(type, [&]<class T>(T) {
    for (size_t index = 0; index < count; ++index) {
      auto of = [&](size_t rank) { return reinterpret_cast<const T*>(inputs[rank].data())[first + index]; };
      T result = of(0);
      for (size_t rank = 1; rank < inputs.size(); ++rank) result = combine(result, of(rank), op);
      static_cast<T*>(output)[index] = op == ncclAvg ? T(result / T(inputs.size())) : result;
    }
  });
}

void concatenate(const Inputs& inputs, size_t first, size_t bytes, void* output) {
  for (size_t rank = 0; rank < inputs.size(); ++rank) {
    inputs[rank].copy(static_cast<char*>(output) + rank * bytes, bytes, first);
  }
}

ncclResult_t enqueue(ncclComm_t comm, Stream& stream, std::function<void()> work, std::function<bool()> peer_waits) {
  comm->check_use("a launch");
  if (process().sticky_error) return ncclUnhandledCudaError;
  if (comm->status != ncclSuccess) return ncclInvalidArgument;
  auto until_aborted = [=] {
    try {
      work();
    } catch (ncclComm::Aborted) {
      // The stream goes on, with a stale output.
    }
  };
  comm->last_operation = stream.enqueue(until_aborted, peer_waits);
  return ncclSuccess;
}

// Ranks that call different collectives, or give different sizes, have different tags, and hang.
ncclResult_t collective(const char* name, const void* input, size_t bytes, ncclComm_t comm, cudaStream_t stream,
                        std::function<void(const Inputs&)> write_output) {
  std::string tag = comm->next_tag("collective") + "-" + name + "-" + std::to_string(bytes);
  bool hangs = process().next_collective_hangs.exchange(false);
  auto work = [=] {
    comm->wait_until([=] { return !hangs; });
    write_output(comm->all_gather(tag, {static_cast<const char*>(input), input ? bytes : 0}));
  };
  return enqueue(comm, stream_of(stream), work, [=] { return comm->has_message(tag); });
}

std::string next_transfer(ncclComm_t comm, const char* direction, int peer) {
  return "transfer-" + std::to_string(comm->counts[direction + std::to_string(peer)]++);
}

// The operations of a group progress together. Here a send never blocks, so it is enough that receives come last.
thread_local int group_depth = 0;
thread_local std::vector<std::function<ncclResult_t()>> grouped_receives;

}  // namespace

extern "C" {

ncclResult_t ncclAllReduce(const void* input, void* output, size_t count, ncclDataType_t type, ncclRedOp_t op,
                           ncclComm_t comm, cudaStream_t stream) {
  return collective(__func__, input, bytes_of(count, type), comm, stream,
                    [=](const Inputs& inputs) { reduce(inputs, 0, count, output, type, op); });
}

ncclResult_t ncclReduce(const void* input, void* output, size_t count, ncclDataType_t type, ncclRedOp_t op, int root,
                        ncclComm_t comm, cudaStream_t stream) {
  return collective(__func__, input, bytes_of(count, type), comm, stream, [=](const Inputs& inputs) {
    if (comm->rank == root) reduce(inputs, 0, count, output, type, op);
  });
}

ncclResult_t ncclReduceScatter(const void* input, void* output, size_t count, ncclDataType_t type, ncclRedOp_t op,
                               ncclComm_t comm, cudaStream_t stream) {
  return collective(__func__, input, bytes_of(count * comm->size, type), comm, stream,
                    [=](const Inputs& inputs) { reduce(inputs, count * comm->rank, count, output, type, op); });
}

ncclResult_t ncclAllGather(const void* input, void* output, size_t count, ncclDataType_t type, ncclComm_t comm,
                           cudaStream_t stream) {
  size_t bytes = bytes_of(count, type);
  return collective(__func__, input, bytes, comm, stream,
                    [=](const Inputs& inputs) { concatenate(inputs, 0, bytes, output); });
}

ncclResult_t ncclGather(const void* input, void* output, size_t count, ncclDataType_t type, int root, ncclComm_t comm,
                        cudaStream_t stream) {
  size_t bytes = bytes_of(count, type);
  return collective(__func__, input, bytes, comm, stream, [=](const Inputs& inputs) {
    if (comm->rank == root) concatenate(inputs, 0, bytes, output);
  });
}

ncclResult_t ncclAlltoAll(const void* input, void* output, size_t count, ncclDataType_t type, ncclComm_t comm,
                          cudaStream_t stream) {
  size_t bytes = bytes_of(count, type);
  return collective(__func__, input, bytes * comm->size, comm, stream,
                    [=](const Inputs& inputs) { concatenate(inputs, bytes * comm->rank, bytes, output); });
}

ncclResult_t ncclBroadcast(const void* input, void* output, size_t count, ncclDataType_t type, int root,
                           ncclComm_t comm, cudaStream_t stream) {
  size_t bytes = bytes_of(count, type);
  return collective(__func__, comm->rank == root ? input : nullptr, bytes, comm, stream,
                    [=](const Inputs& inputs) { inputs[root].copy(static_cast<char*>(output), bytes); });
}

ncclResult_t ncclBcast(void* buffer, size_t count, ncclDataType_t type, int root, ncclComm_t comm,
                       cudaStream_t stream) {
  return ncclBroadcast(buffer, buffer, count, type, root, comm, stream);
}

ncclResult_t ncclSend(const void* input, size_t count, ncclDataType_t type, int peer, ncclComm_t comm,
                      cudaStream_t stream) {
  std::string tag = next_transfer(comm, "to", peer);
  auto work = [=] { comm->send(tag, peer, {static_cast<const char*>(input), bytes_of(count, type)}); };
  return enqueue(comm, stream_of(stream), work, [] { return true; });
}

ncclResult_t ncclRecv(void* output, size_t count, ncclDataType_t type, int peer, ncclComm_t comm, cudaStream_t stream) {
  std::string tag = next_transfer(comm, "from", peer);
  auto work = [=] { comm->receive(tag, peer).copy(static_cast<char*>(output), bytes_of(count, type)); };
  ncclGroupStart();
  grouped_receives.push_back([=, queue = &stream_of(stream)] { return enqueue(comm, *queue, work, nullptr); });
  return ncclGroupEnd();
}

ncclResult_t ncclGroupStart() {
  ++group_depth;
  return ncclSuccess;
}

ncclResult_t ncclGroupEnd() {
  if (group_depth == 0) return ncclInvalidUsage;
  if (--group_depth > 0) return ncclSuccess;
  for (const auto& receive : std::exchange(grouped_receives, {})) {
    if (ncclResult_t error = receive()) return error;
  }
  return ncclSuccess;
}

}  // extern "C"
