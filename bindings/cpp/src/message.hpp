// A message over all its attempts: one operation, or several of the same name that were started
// together.
//
// Owns the arithmetic of outcomes: what the refusal of one attempt says of the message as a whole.
// An attempt that was sent and not answered `applied: no` may have been executed, whatever later
// ones say. It knows nothing of sockets and nodes.
#pragma once

#include <random>
#include <set>

#include "wire.hpp"

namespace dkv {

using Clock = std::chrono::steady_clock;
using TimePoint = Clock::time_point;

// The end of a wait. No timeout, or one that would overflow the clock, is a hundred years.
TimePoint deadline_after(std::optional<Milliseconds> timeout);

// A session at the cluster. Its writes are numbered from 1; answers below `lowest` are forgotten.
struct Session {
  std::int64_t id = 0;
  Milliseconds ttl{0};
  TimePoint used = {};
  std::int64_t next = 1;
  std::set<std::int64_t> unsettled = {};  // the first numbers of messages

  std::int64_t lowest() const { return unsettled.empty() ? next : *unsettled.begin(); }
};

struct Message {
  static constexpr std::size_t joined_max = 256;
  using Outcome = std::variant<Answer, Failure>;
  // Called once, from the engine's thread. A failure is Uncertain unless `applied` is "no".
  using Done = std::function<void(const Outcome&)>;

  Message(std::string name, Arguments arguments, Kind kind, TimePoint deadline, Done done);

  const std::string name;
  const Kind kind;
  const bool alone;         // it shares no message
  const Milliseconds wait;  // for so long a node may hold it; the deadline includes that
  TimePoint deadline;
  bool releases = false;    // it frees what others wait for: a client that closes still sends it
  std::string operations;   // packed
  std::vector<Done> calls;  // by place; null: settled
  std::size_t unsettled = 1;

  std::shared_ptr<Session> session = {};
  std::int64_t first = 0;  // the number of its first operation in the session

  std::vector<std::uint64_t> attempts = {};  // the ids of all
  std::uint64_t live = 0;  // the attempt whose answer is awaited; older ones are silent or lost
  TimePoint sent = {};     // when it left
  TimePoint again = {};    // when the next one may leave
  int doubtful = 0;        // attempts that may have been executed
  int pauses = 0;
  Failure last = {};  // the latest refusal; no code: none

  // Takes over the operation of a message that was started just after this one, if that is allowed.
  // Whatever refuses one operation as a message refuses all: so they must be of the same name.
  bool join(Message& next);
  std::string frame(std::uint64_t id, TimePoint now) const;
  // An attempt has left.
  void sent_as(std::uint64_t id, TimePoint now);

  enum class Verdict { settled, again, wait };
  // Takes a node's refusal of an attempt.
  Verdict refuse(std::uint64_t id, const Failure& failure);
  // How long to wait before the next attempt, after `last`.
  Milliseconds pause(std::minstd_rand& random);
  // What the message comes to if it ends with `last`.
  Failure outcome() const;
};

}  // namespace dkv
