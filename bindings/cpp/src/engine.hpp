// The client's thread: takes messages, sends attempts, reads replies, and ends every call.
//
// Owns the sockets (through Nodes), the session, timers, and every message from its submission to
// its outcome. It knows nothing of what an operation means.
#pragma once

#include <unistd.h>

#include <atomic>
#include <map>
#include <mutex>
#include <thread>
#include <unordered_map>

#include "credential_source.hpp"
#include "nodes.hpp"

namespace dkv {

using MessageRef = std::shared_ptr<Message>;

// Leases, watches and locks pause for so long after a call that an outage has ended.
constexpr Milliseconds retry_after{100};

class Engine {
 public:
  Engine(const std::vector<std::string>& endpoints, std::optional<CredentialSource> credentials);
  ~Engine();

  // From any thread. Returns the message that carries it; null if it was refused at once.
  MessageRef submit(Message message);
  // From any thread: the engine's thread will call `act`, at that time or when it stops. False,
  // and it will not, if it has stopped.
  bool at(TimePoint time, std::function<void()> act);
  // From the engine's thread: ends a poll that is no longer wanted, and frees its place at the
  // node.
  void withdraw(Message& poll);
  // Ends all messages, the thread and the connections. Whatever comes later is refused.
  void stop();

  // Why nothing is taken any more.
  Failure gone() const;
  bool has_reached_a_node() const { return operation_bytes_max_ != 0; }
  bool is_own_thread() const { return std::this_thread::get_id() == own_thread_; }
  // In a forked child: the thread is the parent's, and so are the sockets.
  bool is_inherited() const { return getpid() != process_; }

 private:
  struct Attempt {
    MessageRef message;
    Connection* to;
    TimePoint sent;
  };

  void run();
  void wait();
  void hear();
  void ring();
  void take();

  // sending.
  void advance(const MessageRef& message);
  void send(const MessageRef& message);
  bool number(Message& message);
  void open_session(TimePoint deadline);
  MessageRef begin(const std::string& name, const Arguments& arguments, TimePoint deadline,
                   Message::Done done);
  void close();
  void present(Connection& to);
  void ask_members(Connection& to);
  std::uint64_t ask(Connection& to, const std::string& name, const Arguments& arguments);

  // credentials.
  void check_credentials(Reply& reply);
  void reload_credentials();
  void switch_credentials();

  // outcomes.
  void answered(Connection& from, const Reply& reply);
  void refused(const Attempt& attempt, std::uint64_t id, Failure failure);
  void lost(Connection& connection);
  void unanswered(Message& message, const char* code, const char* words);
  void fail(Message& message);
  void settle(Message& message, std::size_t place, const Message::Outcome& outcome);

  const pid_t process_ = getpid();
  std::optional<CredentialSource> credentials_;
  std::minstd_rand random_{std::random_device{}()};
  std::optional<Nodes> nodes_;  // until the thread ends

  std::mutex mutex_;  // guards the next three
  std::vector<MessageRef> submitted_;
  std::multimap<TimePoint, std::function<void()>> timers_;
  bool stopping_ = false;
  std::atomic<std::size_t> outstanding_ = 0;
  std::atomic<std::thread::id> own_thread_;
  int wake_read_ = -1, wake_write_ = -1;

  TimePoint now_;
  TimePoint next_members_ = {};
  std::atomic<std::size_t> operation_bytes_max_ = 0;  // unknown until `members` has been answered
  bool closing_ = false;
  std::uint64_t last_id_ = 0;
  std::uint64_t reloaded_after_ = 0;  // attempts up to this id were sent with earlier credentials
  std::optional<std::string> key_before_reload_;  // set until the connections have switched
  std::shared_ptr<Session> session_;
  MessageRef opening_;                                   // the session
  std::vector<MessageRef> active_;                       // not settled, the oldest first
  std::unordered_map<std::uint64_t, Attempt> attempts_;  // not answered, by id
  std::thread thread_;                                   // last: it uses all of the above
};

}  // namespace dkv
