// An NCCL communicator. Each message between two ranks is a file in a folder that they share.
// A dead peer causes no error: the others wait until they abort. An abort takes time, and frees the communicator.
#pragma once

#include <nccl.h>

#include <map>
#include <string>
#include <string_view>

#include "process.h"

struct ncclComm {
  // Thrown out of a wait.
  struct Aborted {};

  const std::filesystem::path folder;
  const int rank, size;
  std::atomic<ncclResult_t> status = ncclInProgress;
  std::atomic<bool> is_aborted = false, is_freed = false, is_cut = false;
  stand_in::Position last_operation = {};
  std::map<std::string, long> counts = {};

  // Ends the process if ncclCommAbort was called. NCCL would read memory that it frees.
  void check_use(const char* function) const;

  // The name of the next operation of a series. It is the same on all ranks that take part.
  std::string next_tag(const std::string& series);

  void send(const std::string& tag, int peer, std::string_view bytes) const;
  std::string receive(const std::string& tag, int peer) const;
  bool has_message(const std::string& tag) const;
  // Sends the bytes to all ranks, and returns those of all ranks.
  std::vector<std::string> all_gather(const std::string& tag, std::string_view bytes) const;
  void wait_until(const std::function<bool()>& condition) const;

  std::filesystem::path file_of(const std::string& tag, int sender, int receiver) const;
};

// Breaks the links of the communicator that this process has made last. Only ncclCommGetAsyncError tells of it.
void cut_latest_communicator();
