#include "engine.hpp"

#include <fcntl.h>

#include <system_error>

namespace dkv {
namespace {

constexpr std::size_t outstanding_max = 16384;
constexpr std::size_t bytes_safe = (4 * 1024 - 64) * 1024;  // every node takes as many
constexpr std::int64_t session_window = 1024, joined_max = Message::joined_max;
constexpr Milliseconds turn_every{20}, idle_wait{1000};
constexpr Milliseconds silence{1500};  // after it, another node is asked
constexpr Milliseconds grace{250};     // a node answers at the deadline: wait for that
constexpr Milliseconds avoid_for{2000}, members_every{1000}, present_every{1000};
constexpr Milliseconds asking_timeout{5000}, closing_timeout{500};

}  // namespace

Engine::Engine(const std::vector<std::string>& endpoints,
               std::optional<CredentialSource> credentials)
    : credentials_(std::move(credentials)),
      nodes_(std::in_place, endpoints, credentials_ ? &credentials_->current() : nullptr, random_) {
  int ends[2];
  if (pipe2(ends, O_NONBLOCK | O_CLOEXEC) != 0)
    throw std::system_error(errno, std::generic_category(), "pipe");
  wake_read_ = ends[0];
  wake_write_ = ends[1];
  thread_ = std::thread([this] { run(); });
}

Engine::~Engine() {
  ::close(wake_read_);
  ::close(wake_write_);
}

void Engine::stop() {
  {
    const std::lock_guard lock(mutex_);
    stopping_ = true;
  }
  (void)!write(wake_write_, "", 1);
  thread_.join();
}

Failure Engine::gone() const {
  return {.code = "lost",
          .words = is_inherited() ? "This process was forked. Make a client of its own here."
                                  : "The client was closed."};
}

MessageRef Engine::submit(Message message) {
  const auto refuse = [&](Failure failure) {
    message.calls[0](std::move(failure));
    return nullptr;
  };
  if (is_inherited()) return refuse(gone());
  // An application that fills the client must not lose its leases, nor keep its locks.
  if (outstanding_ >= outstanding_max && !is_own_thread() && !message.releases)
    return refuse({.code = "busy",
                   .retry = "later",
                   .words = "Too many calls are outstanding. Wait for some of them."});
  std::unique_lock lock(mutex_);
  if (stopping_) {
    lock.unlock();
    return refuse(gone());
  }
  ++outstanding_;
  if (submitted_.empty()) (void)!write(wake_write_, "", 1);
  if (submitted_.empty() || !submitted_.back()->join(message))
    submitted_.push_back(std::make_shared<Message>(std::move(message)));
  return submitted_.back();
}

bool Engine::at(TimePoint time, std::function<void()> act) {
  if (is_inherited()) return false;
  const std::lock_guard lock(mutex_);
  if (stopping_) return false;
  const auto timer = timers_.emplace(time, std::move(act));
  if (timer == timers_.begin() && !is_own_thread()) (void)!write(wake_write_, "", 1);
  return true;
}

void Engine::withdraw(Message& poll) {
  for (const auto id : poll.attempts)
    if (const auto found = attempts_.find(id); found != attempts_.end())
      ask(*found->second.to, "withdraw", {static_cast<std::int64_t>(id)});
  poll.last = {.code = "lost", .words = "The poll was withdrawn."};
  fail(poll);
}

void Engine::run() {
  own_thread_ = std::this_thread::get_id();
  while (!closing_ || !active_.empty() || session_) {
    if (closing_ && active_.empty())  // only now: the last releases have needed the session
      begin("close_session", {std::exchange(session_, nullptr)->id}, now_ + closing_timeout,
            [](const auto&) {});
    else
      wait();
    now_ = Clock::now();
    hear();
    ring();
    take();
    for (std::size_t at = 0; at < active_.size(); ++at) advance(MessageRef(active_[at]));
    std::erase_if(active_, [](const auto& it) { return it->unsettled == 0; });
  }
  nodes_.reset();
  own_thread_ = std::thread::id();  // a later thread may get the same id
}

void Engine::wait() {
  std::vector<zmq::pollitem_t> items{{nullptr, wake_read_, ZMQ_POLLIN, 0}};
  for (const auto& it : nodes_->all()) it->poll_by(items);
  const auto is_parked = [&](const MessageRef& it) {  // a node holds it for long yet
    return it->live && now_ + idle_wait < std::min(it->sent + it->wait, it->deadline);
  };
  auto most = std::ranges::all_of(active_, is_parked) ? idle_wait : turn_every;
  if (const std::lock_guard lock(mutex_); !timers_.empty())
    most = std::clamp(std::chrono::ceil<Milliseconds>(timers_.begin()->first - Clock::now()),
                      Milliseconds(0), most);
  zmq_poll(items.data(), static_cast<int>(items.size()), most.count());  // a signal ends it: fine
  char bytes[64];
  while (read(wake_read_, bytes, sizeof bytes) > 0) {
  }
}

// Replies first, and only then what the monitor says: an answer that came before the connection
// ended is an answer. The list of nodes may grow meanwhile.
void Engine::hear() {
  zmq::message_t frame;
  for (std::size_t at = 0; at < nodes_->all().size(); ++at) {
    auto& node = *nodes_->all()[at];
    while (node.receive(frame)) {
      for (auto& reply : read_replies(frame.to_string_view())) {
        check_credentials(reply);
        answered(node, reply);
      }
    }
    const auto change = node.watch(now_, random_);
    if (change == Connection::Change::none) continue;
    if (change == Connection::Change::handshake_failed) reload_credentials();
    lost(node);
    if (change != Connection::Change::up) continue;
    if (credentials_) present(node);
    ask_members(node);
  }
  if (key_before_reload_) switch_credentials();
  if (active_.empty() || now_ < next_members_) return;
  next_members_ = now_ + members_every;
  if (auto* node = nodes_->choose(false, now_)) ask_members(*node);
}

void Engine::ring() {
  std::vector<std::function<void()>> due;
  {
    const std::lock_guard lock(mutex_);
    while (!timers_.empty() && (stopping_ || timers_.begin()->first <= now_))
      due.push_back(std::move(timers_.extract(timers_.begin()).mapped()));
  }
  for (const auto& act : due) act();
}

void Engine::take() {
  std::unique_lock lock(mutex_);
  std::ranges::move(submitted_, std::back_inserter(active_));
  submitted_.clear();
  now_ = Clock::now();  // none of them was started later: `ttl_ms` is never beyond a deadline
  if (!stopping_ || closing_) return;
  lock.unlock();
  close();
}

void Engine::advance(const MessageRef& message) {
  auto& it = *message;
  if (it.unsettled == 0) return;
  if (it.live && it.kind != Kind::change && now_ >= it.sent + it.wait + silence) {
    if (const auto found = attempts_.find(it.live); found != attempts_.end())
      found->second.to->avoid_until = now_ + avoid_for;
    unanswered(it, "timeout", "The node did not answer in time.");
  }
  if (now_ >= it.deadline + (it.live ? grace : Milliseconds(0))) {
    if (it.kind == Kind::numbered && !it.session && opening_) it.last = opening_->last;
    if (it.live || it.last.code.empty() || it.last.code == "lost")
      it.last = {.code = "timeout", .retry = "same", .words = nodes_->trouble()};
    fail(it);
  } else if (!it.live && now_ >= it.again) {
    send(message);
  }
}

void Engine::send(const MessageRef& message) {
  auto& it = *message;
  // A node ends the connection on which too large a frame comes, and with it what others wait for.
  // How large it may be, `members` says.
  if (it.operations.size() > std::max(bytes_safe, operation_bytes_max_.load())) {
    if (operation_bytes_max_ == 0) return;
    it.last = {.code = "too_large", .words = "Too large to be sent. Store it in parts."};
    return fail(it);
  }
  auto* to = nodes_->choose(it.kind != Kind::read, now_);
  if (!to || (it.kind == Kind::numbered && !number(it))) return;
  const auto id = ++last_id_;
  if (!to->send(it.frame(id, now_))) return;  // nothing has left: this was no attempt
  it.sent_as(id, now_);
  attempts_.emplace(id, Attempt{message, to, now_});
}

// Gives a message its numbers in the session; false if it must wait for that. It keeps them for
// good: sent under a second session it could be executed twice.
bool Engine::number(Message& message) {
  if (message.session) return true;
  if (session_ && session_->unsettled.empty() && now_ > session_->used + session_->ttl / 2)
    session_.reset();  // idle for long: the cluster may have forgotten it
  if (!session_) {
    open_session(message.deadline);
    return false;
  }
  // The same for small and large messages, so that none is overtaken for ever.
  if (session_->next + joined_max - session_->lowest() > session_window) return false;
  message.session = session_;
  message.first = session_->next;
  session_->next += static_cast<std::int64_t>(message.calls.size());
  session_->unsettled.insert(message.first);
  return true;
}

// Once for all who wait; whoever may wait longer than the first asks again, if need be.
void Engine::open_session(TimePoint deadline) {
  if (opening_) return;
  const auto opened = [this](const Message::Outcome& outcome) {
    opening_.reset();
    if (const auto* answer = std::get_if<Answer>(&outcome)) {
      try {
        const auto [id, ttl_ms] = elements<std::int64_t, std::int64_t>(answer->result);
        session_ = std::make_shared<Session>(Session{id, Milliseconds(ttl_ms), now_});
      } catch (const msgpack::type_error&) {  // no node says so; it is asked again
      }
      return;
    }
    const auto& failure = std::get<Failure>(outcome);
    if (failure.retry != "never") return;
    for (const auto& it : active_) {
      if (it->kind != Kind::numbered || it->session) continue;
      it->last = failure;
      fail(*it);
    }
  };
  opening_ = begin("open_session", {}, deadline, opened);
}

// A message of the engine's own.
MessageRef Engine::begin(const std::string& name, const Arguments& arguments, TimePoint deadline,
                         Message::Done done) {
  ++outstanding_;
  active_.push_back(
      std::make_shared<Message>(name, arguments, Kind::read, deadline, std::move(done)));
  return active_.back();
}

void Engine::close() {
  closing_ = true;
  ring();
  for (const auto& it : active_) {
    it->deadline = std::min(it->deadline, now_ + closing_timeout);
    if (it->releases) continue;
    it->last = {.code = "lost", .words = "The client was closed before the answer came."};
    fail(*it);
  }
}

void Engine::present(Connection& to) {
  to.refusal.reset();
  to.presented = now_;
  to.present_id = ask(to, "present", {credentials_->current().certificate});
}

void Engine::ask_members(Connection& to) { to.members_id = ask(to, "members", {}); }

// Sends what is not repeated, and whose answer nobody waits for.
std::uint64_t Engine::ask(Connection& to, const std::string& name, const Arguments& arguments) {
  const auto id = ++last_id_;
  to.send(Message(name, arguments, Kind::read, now_ + asking_timeout, {}).frame(id, now_));
  return id;
}

// Reloads the credentials if a reply blames them. A refusal of credentials that have been replaced
// since is made retryable, unless it is the recorded result of a write in a session.
void Engine::check_credentials(Reply& reply) {
  const auto is_refusal = [](const Reply::Error& it) {
    return it.failure.code == "denied" || it.failure.code.starts_with("certificate_");
  };
  if (std::ranges::none_of(reply.errors, is_refusal)) return;
  reload_credentials();
  const auto attempt = attempts_.find(reply.id);
  if (attempt == attempts_.end() || reply.id > reloaded_after_) return;
  const bool in_session = attempt->second.message->kind == Kind::numbered;
  for (auto& error : reply.errors)
    if (is_refusal(error) && !(error.place && in_session)) error.failure.retry = "same";
}

void Engine::reload_credentials() {
  if (!credentials_) return;
  const auto key = credentials_->current().public_key;
  if (!credentials_->reload(now_)) return;
  reloaded_after_ = last_id_;
  if (!key_before_reload_) key_before_reload_ = key;
}

// A socket cannot change its key, so a new key needs new connections. It also gets a new session,
// because it may be another user's, and a session belongs to the user who opened it.
void Engine::switch_credentials() {
  if (std::exchange(key_before_reload_, std::nullopt) == credentials_->current().public_key) {
    for (const auto& node : nodes_->all()) present(*node);
    return;
  }
  for (const auto& node : nodes_->all()) {
    node->reconnect();
    lost(*node);
  }
  session_.reset();
  for (const auto& message : active_) {
    if (!message->session || message->doubtful > 0) continue;
    message->session->unsettled.erase(message->first);
    message->session.reset();
  }
}

void Engine::answered(Connection& from, const Reply& reply) {
  if (reply.id == from.present_id && !reply.errors.empty()) {
    if (reply.errors[0].failure.retry == "never") from.refusal = reply.errors[0].failure;
  } else if (reply.id == from.members_id && !reply.answers.empty()) {
    const auto& members = reply.answers[0].result;
    from.name = field<std::string>(members, "node").value_or("");
    nodes_->learn(members);
    const auto limits = field<msgpack::object>(members, "limits").value_or(msgpack::object());
    operation_bytes_max_ = field<std::size_t>(limits, "request_bytes_max").value_or(1);
  }
  const auto found = attempts_.find(reply.id);
  if (found == attempts_.end()) return;
  const auto attempt = found->second;
  auto& message = *attempt.message;
  for (const auto& [place, failure] : reply.errors) {
    // With its place it is the result of a numbered write. Else the message may be sent again.
    const bool result = message.kind == Kind::numbered || failure.retry == "never";
    if (!place || !result) return refused(attempt, reply.id, failure);
    settle(message, *place, failure);
  }
  for (std::size_t at = 0; at < reply.answers.size(); ++at)
    settle(message, reply.place + at, reply.answers[at]);
}

void Engine::refused(const Attempt& attempt, std::uint64_t id, Failure failure) {
  auto& [message, from, sent] = attempt;
  attempts_.erase(id);
  if (!failure.leader.empty()) nodes_->leader = failure.leader;
  if (failure.code == "certificate_needed" && credentials_ && id > reloaded_after_) {
    if (from->refusal && now_ < from->presented + present_every)
      failure = *from->refusal;  // it has seen the certificate, and will not have it
    else if (sent >= from->presented)
      present(*from);
  }
  if (failure.retry == "other" || failure.code == "no_leader") from->avoid_until = now_ + avoid_for;
  if (failure.code == "session_lost" && message->session == session_) session_.reset();
  const auto verdict = message->refuse(id, failure);
  if (verdict == Message::Verdict::settled) fail(*message);
  if (verdict == Message::Verdict::again) message->again = now_ + message->pause(random_);
}

void Engine::lost(Connection& connection) {
  connection.name.clear();  // another node may be there next time
  for (const auto& [id, attempt] : std::unordered_map(attempts_)) {
    if (attempt.to != &connection) continue;
    attempts_.erase(id);
    if (attempt.message->live == id)
      unanswered(*attempt.message, "lost", "The connection ended before the answer came.");
  }
}

// The live attempt will not be answered, or not soon. It may have been executed all the same.
void Engine::unanswered(Message& message, const char* code, const char* words) {
  message.live = 0;
  message.last = {.code = code, .retry = "same", .words = words};
  if (message.kind == Kind::change) fail(message);
}

void Engine::fail(Message& message) {
  const auto failure = message.outcome();
  for (std::size_t at = 0; at < message.calls.size(); ++at) settle(message, at, failure);
}

void Engine::settle(Message& message, std::size_t place, const Message::Outcome& outcome) {
  if (place >= message.calls.size() || !message.calls[place]) return;
  const auto done = std::exchange(message.calls[place], nullptr);
  --outstanding_;
  if (--message.unsettled == 0) {
    for (const auto id : message.attempts) attempts_.erase(id);
    if (message.session) message.session->unsettled.erase(message.first);
  }
  done(outcome);
}

}  // namespace dkv
