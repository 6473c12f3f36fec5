#include "stream.h"

#include <algorithm>
#include <cstdio>
#include <thread>

#include "process.h"

namespace stand_in {

bool Position::poll() const {
  if (!stream) return true;
  std::lock_guard lock(stream->mutex_);
  stream->demand(count);
  return stream->completed_ >= count;
}

void Position::wait() const {
  if (!stream) return;
  std::unique_lock lock(stream->mutex_);
  stream->demand(count);
  stream->progressed_.wait(lock, [&] { return stream->completed_ >= count; });
}

Position Stream::enqueue(std::function<void()> work, std::function<bool()> peer_waits) {
  std::lock_guard lock(mutex_);
  // Only a stream with work has a thread: each process group takes a new stream, and a real one costs no thread.
  if (enqueued_ == completed_) std::thread(&Stream::serve, this).detach();
  if (peer_waits) wake_worker_.notify_one();
  queue_.push_back({std::move(work), std::move(peer_waits)});
  return {this, ++enqueued_};
}

Position Stream::end() {
  std::lock_guard lock(mutex_);
  return {this, enqueued_};
}

void Stream::demand(long count) {
  if (count <= demanded_) return;
  demanded_ = count;
  wake_worker_.notify_one();
}

void Stream::wait_for_demand(std::unique_lock<std::mutex>& lock) {
  while (completed_ >= demanded_) {
    auto collective = std::ranges::find_if(queue_, [](const Task& task) { return bool(task.peer_waits); });
    if (collective == queue_.end()) {
      wake_worker_.wait(lock);
    } else if (collective->peer_waits()) {
      demanded_ = completed_ + (collective - queue_.begin()) + 1;
    } else {
      wake_worker_.wait_for(lock, std::chrono::milliseconds(5));
    }
  }
}

void Stream::serve() {
  std::unique_lock lock(mutex_);
  while (completed_ < enqueued_) {
    wait_for_demand(lock);
    auto work = std::move(queue_.front().work);
    queue_.pop_front();
    lock.unlock();
    try {
      if (process().sticky_error == cudaSuccess) work();
    } catch (const std::exception& error) {  // such as an index out of range: a device-side assert
      std::fprintf(stderr, "CUDA stand-in: %s\n", error.what());
      process().sticky_error = cudaErrorAssert;
    }
    work = nullptr;
    lock.lock();
    ++completed_;
    progressed_.notify_all();
  }
}

}  // namespace stand_in
