// The client's background I/O thread: sends requests, retries them and delivers their results.
//
// The engine owns the sockets (through Nodes), the session, the timers and all pending messages. It
// does not interpret the application's operations.
#pragma once

#include <unistd.h>

#include <atomic>
#include <map>
#include <mutex>
#include <thread>
#include <unordered_map>

#include "credential_source.hpp"
#include "leader_probe.hpp"
#include "nodes.hpp"

namespace dkv {

using MessageRef = std::shared_ptr<Message>;

// How long leases, watches and locks wait before retrying after a transient error.
constexpr Milliseconds retry_delay{100};

class Engine {
 public:
  Engine(const std::vector<std::string>& endpoints, std::optional<CredentialSource> credentials);
  ~Engine();

  // Queues a message. Returns the batch that contains it, or null if it was rejected. Thread-safe.
  MessageRef submit(Message message);
  // Runs `action` on the engine thread at `time`, or earlier on shutdown. Returns false without
  // running it if the engine has stopped. Thread-safe.
  bool schedule(TimePoint time, std::function<void()> action);
  // Cancels a long poll and frees its slot on the node. Must be called on the engine thread.
  void cancel_poll(Message& poll);
  // Fails pending messages, closes the connections and joins the thread. Later calls are rejected.
  void stop();

  // Returns the failure for calls made after `stop` or in a forked child.
  Failure closed_failure() const;
  bool has_reached_a_node() const { return operation_bytes_max_ != 0; }
  bool is_engine_thread() const { return std::this_thread::get_id() == engine_thread_id_; }
  // True in a forked child, where the thread and the sockets belong to the parent.
  bool is_forked() const { return getpid() != owner_pid_; }

 private:
  struct Attempt {
    MessageRef message;
    Connection* node;
    TimePoint sent_at;
  };

  void run();
  void wait();
  void receive();
  void run_timers();
  void accept_submitted();
  void probe_leader();

  // Sending requests.
  void advance(const MessageRef& message);
  void send(const MessageRef& message);
  bool assign_sequence(Message& message);
  void open_session(TimePoint deadline);
  MessageRef submit_internal(const std::string& name, const Arguments& arguments,
                             TimePoint deadline, Message::Callback callback);
  void close();
  void authenticate(Connection& node);
  void request_members(Connection& node);
  std::uint64_t send_untracked(Connection& node, const std::string& name,
                               const Arguments& arguments);

  // Reloading credentials.
  void maintain_credentials();
  void check_credentials(Reply& reply);
  void reload_credentials();
  void switch_credentials();

  // Handling replies and failures.
  void handle_reply(Connection& node, const Reply& reply);
  void handle_notice(const Connection& node, std::uint64_t id);
  void handle_authentication(Connection& node, const Reply& reply);
  void handle_failure(const Attempt& attempt, std::uint64_t id, Failure failure);
  void handle_disconnect(Connection& connection);
  void abandon_attempt(Message& message, const char* code, const char* reason);
  void fail(Message& message);
  void settle(Message& message, std::size_t index, const Message::Outcome& outcome);

  const pid_t owner_pid_ = getpid();
  std::optional<CredentialSource> credentials_;
  std::minstd_rand random_{std::random_device{}()};
  std::optional<Nodes> nodes_;  // Reset when the thread exits.

  std::mutex mutex_;  // Guards `submitted_`, `timers_` and `stopping_`.
  std::vector<MessageRef> submitted_;
  std::multimap<TimePoint, std::function<void()>> timers_;
  bool stopping_ = false;
  std::atomic<std::size_t> outstanding_ = 0;
  std::atomic<std::thread::id> engine_thread_id_;
  int wake_read_ = -1;
  int wake_write_ = -1;

  LeaderProbe probe_;
  TimePoint now_;
  TimePoint reload_at_ = {};
  TimePoint refresh_members_at_ = {};
  // The request size limit, or 0 until the first `members` response.
  std::atomic<std::size_t> operation_bytes_max_ = 0;
  std::size_t bytes_in_flight_ = 0;  // Counted anew in each loop iteration.
  bool closing_ = false;
  std::uint64_t last_id_ = 0;
  std::uint64_t reloaded_after_ = 0;  // attempts up to this id were sent with earlier credentials
  std::optional<std::string> key_before_reload_;  // set until the connections have switched
  std::shared_ptr<Session> session_;
  MessageRef session_request_;                           // The pending `open_session` request.
  std::vector<MessageRef> active_;                       // Pending messages, oldest first.
  std::unordered_map<std::uint64_t, Attempt> attempts_;  // Attempts in flight, by request ID.
  std::thread thread_;  // Declared last, because it uses the other members.
};

}  // namespace dkv
