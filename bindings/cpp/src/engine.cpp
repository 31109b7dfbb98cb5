#include "engine.hpp"

#include <fcntl.h>

#include <algorithm>
#include <ctime>
#include <format>
#include <system_error>

namespace dkv {
namespace {

constexpr std::size_t outstanding_max = 16384;
// Every node accepts requests of this size, however it is configured.
constexpr std::size_t request_bytes_guaranteed = (4 * 1024 - 64) * 1024;
constexpr std::int64_t session_window = 1024;
constexpr std::int64_t batch_size_max = Message::batch_size_max;
constexpr Milliseconds poll_interval{20};
constexpr Milliseconds idle_wait{1000};
// An attempt without a response for this long is retried on another node.
constexpr Milliseconds attempt_timeout{1500};
// A node cannot send progress notices before a request has arrived. This assumes 10 Mbit/s.
constexpr std::size_t link_bytes_per_second = 1024 * 1024;
// A node reports a timeout at the deadline, so wait a little longer for that response.
constexpr Milliseconds deadline_grace{250};
// This outlasts the heartbeat timeout, after which a frozen node is disconnected.
constexpr Milliseconds avoid_duration{5000};
constexpr Milliseconds members_interval{1000};
constexpr Milliseconds authentication_retry_interval{1000};
// How often the credential files are checked for changes.
constexpr Milliseconds reload_interval{5000};
constexpr Milliseconds untracked_timeout{5000};
constexpr Milliseconds closing_timeout{500};

}  // namespace

Engine::Engine(const std::vector<std::string>& endpoints,
               std::optional<CredentialSource> credentials)
    : credentials_(std::move(credentials)),
      nodes_(std::in_place, endpoints, credentials_ ? &credentials_->current() : nullptr, random_) {
  int pipe_fds[2];
  if (pipe2(pipe_fds, O_NONBLOCK | O_CLOEXEC) != 0)
    throw std::system_error(errno, std::generic_category(), "pipe");
  wake_read_ = pipe_fds[0];
  wake_write_ = pipe_fds[1];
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

Failure Engine::closed_failure() const {
  return Failure::not_applied(
      "connection_lost",
      is_forked() ? "cannot use a client after fork; create a new one in the child process"
                  : "the client is closed; create a new one");
}

MessageRef Engine::submit(Message message) {
  const auto reject = [&](Failure failure) {
    message.calls[0](std::move(failure));
    return nullptr;
  };
  if (is_forked()) return reject(closed_failure());
  // Renewals and releases bypass the limit, so that an overloaded application can still keep its
  // leases and release its locks.
  if (outstanding_ >= outstanding_max && !is_engine_thread() && !message.is_cleanup)
    return reject(Failure::not_applied(
        "busy",
        std::format("too many requests in flight (limit {}); wait for some to complete",
                    outstanding_max),
        "later"));
  std::unique_lock lock(mutex_);
  if (stopping_) {
    lock.unlock();
    return reject(closed_failure());
  }
  ++outstanding_;
  if (submitted_.empty()) (void)!write(wake_write_, "", 1);
  if (submitted_.empty() || !submitted_.back()->try_merge(message))
    submitted_.push_back(std::make_shared<Message>(std::move(message)));
  return submitted_.back();
}

bool Engine::schedule(TimePoint time, std::function<void()> action) {
  if (is_forked()) return false;
  const std::lock_guard lock(mutex_);
  if (stopping_) return false;
  const auto timer = timers_.emplace(time, std::move(action));
  if (timer == timers_.begin() && !is_engine_thread()) (void)!write(wake_write_, "", 1);
  return true;
}

void Engine::cancel_poll(Message& poll) {
  for (const auto id : poll.attempts)
    if (const auto found = attempts_.find(id); found != attempts_.end())
      send_untracked(*found->second.node, "watch_cancel", {static_cast<std::int64_t>(id)});
  poll.last_failure = Failure::not_applied("connection_lost", "the watch request was cancelled");
  fail(poll);
}

void Engine::run() {
  engine_thread_id_ = std::this_thread::get_id();
  while (!closing_ || !active_.empty() || session_) {
    if (closing_ && active_.empty())  // Close the session last, because pending releases need it.
      submit_internal("close_session", {std::exchange(session_, nullptr)->id},
                      now_ + closing_timeout, [](const auto&) {});
    else
      wait();
    now_ = Clock::now();
    receive();
    run_timers();
    accept_submitted();
    if (credentials_) maintain_credentials();
    if (probe_.is_due(now_)) probe_leader();
    bytes_in_flight_ = 0;
    for (const auto& message : active_)
      if (message->current_attempt && message->unsettled > 0)
        bytes_in_flight_ += message->operations.size();
    for (std::size_t i = 0; i < active_.size(); ++i) advance(MessageRef(active_[i]));
    std::erase_if(active_, [](const auto& message) { return message->unsettled == 0; });
  }
  nodes_.reset();
  engine_thread_id_ = std::thread::id();  // a later thread may get the same id
}

void Engine::wait() {
  std::vector<zmq::pollitem_t> items{{nullptr, wake_read_, ZMQ_POLLIN, 0}};
  for (const auto& node : nodes_->all()) node->add_poll_items(items);
  const auto is_long_polling = [&](const MessageRef& message) {
    // True if no response is due within the idle wait.
    return message->current_attempt &&
           now_ + idle_wait < std::min(message->sent_at + message->poll_wait, message->deadline);
  };
  const auto is_deposed = [](const auto& node) { return node->liveness.is_deposed; };
  const bool is_idle = std::ranges::all_of(active_, is_long_polling) &&
                       std::ranges::none_of(nodes_->all(), is_deposed);
  auto timeout = is_idle ? idle_wait : poll_interval;
  if (const std::lock_guard lock(mutex_); !timers_.empty())
    timeout = std::clamp(std::chrono::ceil<Milliseconds>(timers_.begin()->first - Clock::now()),
                         Milliseconds(0), timeout);
  // An interruption by a signal only shortens the wait, so errors are ignored.
  zmq_poll(items.data(), static_cast<int>(items.size()), timeout.count());
  char bytes[64];
  while (read(wake_read_, bytes, sizeof bytes) > 0) {
  }
}

// Reads replies before monitor events, so that a reply that arrived just before a disconnect still
// counts. The loop uses an index because handling a reply can add nodes.
void Engine::receive() {
  zmq::message_t frame;
  for (std::size_t i = 0; i < nodes_->all().size(); ++i) {
    auto& node = *nodes_->all()[i];
    while (node.receive(frame)) {
      for (auto& reply : read_replies(frame.to_string_view())) {
        if (reply.is_notice()) {
          handle_notice(node, reply.id);
          continue;
        }
        node.liveness.replied_at = now_;
        node.liveness.is_deposed = false;
        check_credentials(reply);
        handle_reply(node, reply);
      }
    }
    const auto change = node.update(now_, random_);
    if (change == Connection::Change::none) continue;
    if (change == Connection::Change::handshake_failed) reload_credentials();
    handle_disconnect(node);
    if (node.ready()) request_members(node);
  }
  if (active_.empty() || now_ < refresh_members_at_) return;
  refresh_members_at_ = now_ + members_interval;
  if (auto* node = nodes_->choose(false, now_)) request_members(*node);
}

void Engine::run_timers() {
  std::vector<std::function<void()>> due;
  {
    const std::lock_guard lock(mutex_);
    while (!timers_.empty() && (stopping_ || timers_.begin()->first <= now_))
      due.push_back(std::move(timers_.extract(timers_.begin()).mapped()));
  }
  for (const auto& action : due) action();
}

void Engine::accept_submitted() {
  std::unique_lock lock(mutex_);
  std::ranges::move(submitted_, std::back_inserter(active_));
  submitted_.clear();
  // Refresh the time, so that `ttl_ms` cannot exceed the timeout of a call that was just submitted.
  now_ = Clock::now();
  if (!stopping_ || closing_) return;
  lock.unlock();
  close();
}

// Asks who leads if the leader is silent, and moves its requests once it is replaced.
void Engine::probe_leader() {
  LeaderProbe::Awaited awaited;
  for (const auto& [id, attempt] : attempts_) {
    const auto& message = *attempt.message;
    // A healthy node does not respond to a long poll either, until it has an event.
    if (message.current_attempt != id || message.poll_wait > Milliseconds(0)) continue;
    auto& since = awaited.try_emplace(attempt.node, attempt.sent_at).first->second;
    since = std::min(since, attempt.sent_at);
  }
  const auto actions = probe_.check(*nodes_, awaited, now_, random_);
  for (auto* node : actions.ask) request_members(*node);
  for (auto* node : actions.abandon) {
    node->liveness.is_deposed = false;  // Its requests move only once for each leader change.
    node->avoid_until = now_ + avoid_duration;
    for (const auto& [id, attempt] : attempts_) {
      auto& message = *attempt.message;
      // A write that cannot be repeated keeps waiting, because the node may yet respond.
      if (attempt.node == node && message.current_attempt == id &&
          message.kind != Kind::sessionless_write)
        abandon_attempt(message, "timeout", "no response from the node");
    }
  }
}

// Handles a message's timeouts, and sends it if an attempt is due.
void Engine::advance(const MessageRef& shared) {
  auto& message = *shared;
  if (message.unsettled == 0) return;
  if (message.current_attempt && message.kind != Kind::sessionless_write &&
      now_ >= message.timeout_at) {
    if (const auto found = attempts_.find(message.current_attempt); found != attempts_.end())
      found->second.node->avoid_until = now_ + avoid_duration;
    abandon_attempt(message, "timeout", "no response from the node");
  }
  if (now_ >= message.deadline + (message.current_attempt ? deadline_grace : Milliseconds(0))) {
    if (message.kind == Kind::session_write && !message.session && session_request_)
      message.last_failure = session_request_->last_failure;
    if (message.current_attempt || message.last_failure.code.empty() ||
        message.last_failure.code == "connection_lost")
      message.last_failure = Failure::not_applied("timeout", nodes_->describe_failure(), "same");
    message.last_failure.message.insert(0, message.describe_timeout() + ": ");
    fail(message);
  } else if (!message.current_attempt && now_ >= message.retry_at) {
    send(shared);
  }
}

void Engine::send(const MessageRef& shared) {
  auto& message = *shared;
  // An oversized frame makes the node close the connection, which would fail other requests too. A
  // large request therefore waits until a `members` response has reported the limit.
  if (message.operations.size() > std::max(request_bytes_guaranteed, operation_bytes_max_.load())) {
    if (operation_bytes_max_ == 0) return;
    message.last_failure = Failure::not_applied(
        "too_large",
        std::format("request is too large ({} bytes, limit {}); split it into smaller requests",
                    message.operations.size(), operation_bytes_max_.load()));
    return fail(message);
  }
  auto* node = nodes_->choose(message.kind != Kind::read, now_);
  if (!node) {
    const auto error = nodes_->authentication_error();
    if (!error) return;
    message.last_failure = *error;
    return fail(message);
  }
  if (message.kind == Kind::session_write && !assign_sequence(message)) return;
  if (message.after_earlier_writes && message.session->lowest_unacked() < message.first_sequence)
    return;
  const auto id = ++last_id_;
  if (!node->send(message.frame(id, now_))) return;  // A failed send does not count as an attempt.
  message.record_attempt(id, now_);
  bytes_in_flight_ += message.operations.size();
  const Milliseconds transfer_time(bytes_in_flight_ * 1000 / link_bytes_per_second);
  // If the node is frozen, the call must still have time for another.
  const TimePoint halfway = now_ + (message.deadline - now_) / 2;
  const TimePoint earliest = now_ + message.poll_wait + attempt_timeout;
  message.timeout_at = std::clamp<TimePoint>(halfway, earliest, earliest + transfer_time);
  attempts_.emplace(id, Attempt{shared, node, now_});
}

// Assigns session sequence numbers to a write, or returns false if it has to wait. Retries keep the
// same numbers, because the write could be applied twice under different ones.
bool Engine::assign_sequence(Message& message) {
  if (message.session) return true;
  if (session_ && session_->unsettled.empty() && now_ > session_->last_used + session_->ttl / 2)
    session_.reset();  // The session has been idle for so long that it may have expired.
  if (!session_) {
    open_session(message.deadline);
    return false;
  }
  // Require space for a full batch whatever the size, so that small messages cannot starve large
  // ones.
  if (session_->next_sequence + batch_size_max - session_->lowest_unacked() > session_window)
    return false;
  message.session = session_;
  message.first_sequence = session_->next_sequence;
  session_->next_sequence += static_cast<std::int64_t>(message.calls.size());
  session_->unsettled.insert(message.first_sequence);
  return true;
}

// Opens one session for all waiting writes. If that times out, a write with a later deadline
// retries.
void Engine::open_session(TimePoint deadline) {
  if (session_request_) return;
  const auto on_opened = [this](const Message::Outcome& outcome) {
    session_request_.reset();
    if (const auto* response = std::get_if<Response>(&outcome)) {
      try {
        const auto [id, ttl_ms] = elements<std::int64_t, std::int64_t>(response->result);
        session_ = std::make_shared<Session>(Session{id, Milliseconds(ttl_ms), now_});
      } catch (const msgpack::type_error&) {
        // The response is malformed. The next waiting write repeats the request.
      }
      return;
    }
    const auto& failure = std::get<Failure>(outcome);
    if (failure.retry != "never") return;
    for (const auto& message : active_) {
      if (message->kind != Kind::session_write || message->session) continue;
      message->last_failure = failure;
      fail(*message);
    }
  };
  session_request_ = submit_internal("open_session", {}, deadline, on_opened);
}

// Queues a request that the engine itself needs.
MessageRef Engine::submit_internal(const std::string& name, const Arguments& arguments,
                                   TimePoint deadline, Message::Callback callback) {
  ++outstanding_;
  active_.push_back(
      std::make_shared<Message>(name, arguments, Kind::read, deadline, std::move(callback)));
  return active_.back();
}

void Engine::close() {
  closing_ = true;
  run_timers();
  for (const auto& message : active_) {
    message->deadline = std::min(message->deadline, now_ + closing_timeout);
    if (message->is_cleanup) continue;
    message->last_failure = Failure::not_applied(
        "connection_lost", "the client was closed before the response arrived");
    fail(*message);
  }
}

// Sends the certificate if that is due. A repetition keeps its ID, so that a slow reply counts.
void Engine::authenticate(Connection& node) {
  auto& state = node.authentication;
  if (state.request_id && (active_.empty() || now_ < state.retry_at)) return;
  if (!state.request_id) state.request_id = ++last_id_;
  state.retry_at = now_ + authentication_retry_interval;
  state.error.reset();
  Message request("authenticate", {credentials_->current().certificate}, Kind::read,
                  now_ + untracked_timeout, {});
  node.send_unauthenticated(request.frame(state.request_id, now_));
}

void Engine::handle_authentication(Connection& node, const Reply& reply) {
  auto& state = node.authentication;
  if (reply.errors.empty()) {
    const auto result = reply.responses.empty() ? msgpack::object() : reply.responses[0].result;
    const auto text = field<std::string>(result, "server_certificate").value_or("");
    state.error = credentials_->current().verify_server(text, node.server_key(), node.address,
                                                        std::time(nullptr));
  } else if (reply.errors[0].failure.retry == "never") {
    state.error = reply.errors[0].failure;
  }
  state.is_accepted = reply.errors.empty() && !state.error;
  state.retry_at = now_ + authentication_retry_interval;
  if (state.is_accepted) request_members(node);
}

void Engine::request_members(Connection& node) {
  node.members_id = send_untracked(node, "members", {});
  if (!node.liveness.asked_at) node.liveness.asked_at = now_;
}

// Sends a request once, without retries or a callback, and returns its ID.
std::uint64_t Engine::send_untracked(Connection& node, const std::string& name,
                                     const Arguments& arguments) {
  const auto id = ++last_id_;
  node.send(Message(name, arguments, Kind::read, now_ + untracked_timeout, {}).frame(id, now_));
  return id;
}

// Files are reloaded without waiting for a rejection, so that an old CA can retire.
void Engine::maintain_credentials() {
  if (now_ >= reload_at_ || (!active_.empty() && nodes_->authentication_error()))
    reload_credentials();
  if (key_before_reload_) switch_credentials();
  for (const auto& node : nodes_->all())
    if (node->connected() && !node->ready()) authenticate(*node);
}

// Reloads the credentials after an authentication or permission error. If the request used older
// credentials, the error becomes retryable, unless the session has recorded it as a write's result.
void Engine::check_credentials(Reply& reply) {
  const auto is_auth_error = [](const Reply::Error& error) {
    return error.failure.code == "denied" || error.failure.code.starts_with("certificate_");
  };
  if (std::ranges::none_of(reply.errors, is_auth_error)) return;
  reload_credentials();
  const auto attempt = attempts_.find(reply.id);
  if (attempt == attempts_.end() || reply.id > reloaded_after_) return;
  const bool in_session = attempt->second.message->kind == Kind::session_write;
  for (auto& error : reply.errors)
    if (is_auth_error(error) && !(error.index && in_session)) error.failure.retry = "same";
}

void Engine::reload_credentials() {
  if (!credentials_) return;
  reload_at_ = now_ + reload_interval;
  const auto key = credentials_->current().public_key;
  if (!credentials_->reload(now_)) return;
  reloaded_after_ = last_id_;
  if (!key_before_reload_) key_before_reload_ = key;
}

// A socket cannot change its keys, so it is closed if either was replaced. A new client key also
// gets a new session, because it may be another user's, and a session belongs to its user.
void Engine::switch_credentials() {
  const auto& current = credentials_->current();
  const bool is_same_key = std::exchange(key_before_reload_, std::nullopt) == current.public_key;
  for (const auto& node : nodes_->all()) {
    node->authentication = {};
    if (is_same_key && current.pins(node->server_key())) continue;
    node->reconnect();
    handle_disconnect(*node);
  }
  if (is_same_key) return;
  session_.reset();
  for (const auto& message : active_) {
    if (message->session && message->uncertain_attempts == 0) message->leave_session();
  }
}

void Engine::handle_reply(Connection& node, const Reply& reply) {
  if (reply.id == node.members_id) node.liveness.asked_at.reset();
  if (reply.id != 0 && reply.id == node.authentication.request_id) {
    handle_authentication(node, reply);
  } else if (node.ready() && reply.id == node.members_id && !reply.responses.empty()) {
    const auto& members = reply.responses[0].result;
    node.name = field<std::string>(members, "node").value_or("");
    nodes_->update_members(node, members);
    const auto limits = field<msgpack::object>(members, "limits").value_or(msgpack::object());
    operation_bytes_max_ = field<std::size_t>(limits, "request_bytes_max").value_or(1);
  }
  const auto found = attempts_.find(reply.id);
  // A server that was not verified could guess the ID of a request to another node.
  if (found == attempts_.end() || found->second.node != &node) return;
  const auto attempt = found->second;
  auto& message = *attempt.message;
  for (const auto& [index, failure] : reply.errors) {
    // A per-operation error is final for a session write. Other transient errors can be retried.
    const bool is_final = message.kind == Kind::session_write || failure.retry == "never";
    if (!index || !is_final) return handle_failure(attempt, reply.id, failure);
    settle(message, *index, failure);
  }
  for (std::size_t i = 0; i < reply.responses.size(); ++i)
    settle(message, reply.index + i, reply.responses[i]);
}

// Restarts an attempt's timeout. The node still counts as silent, because a leader that has been
// replaced may not know it yet.
void Engine::handle_notice(const Connection& node, std::uint64_t id) {
  const auto found = attempts_.find(id);
  if (found == attempts_.end() || found->second.node != &node) return;
  auto& message = *found->second.message;
  if (message.current_attempt == id)
    message.timeout_at = now_ + message.poll_wait + attempt_timeout;
}

void Engine::handle_failure(const Attempt& attempt, std::uint64_t id, Failure failure) {
  auto& [message, node, sent_at] = attempt;
  attempts_.erase(id);
  nodes_->update_leader(*node, failure, now_);
  // Do not present the certificate again if that was already done after this request.
  if (failure.code == "certificate_required" && id > node->authentication.request_id)
    node->authentication = {};
  if (failure.retry == "other" || failure.code == "no_leader")
    node->avoid_until = now_ + avoid_duration;
  if (failure.code == "session_lost" && message->session == session_) session_.reset();
  const auto decision = message->record_failure(id, failure);
  if (decision == Message::RetryDecision::fail) fail(*message);
  if (decision == Message::RetryDecision::retry)
    message->retry_at = now_ + message->next_backoff(random_);
}

void Engine::handle_disconnect(Connection& connection) {
  connection.name.clear();  // A different node may be at this address after reconnecting.
  connection.liveness = {};
  for (const auto& [id, attempt] : std::unordered_map(attempts_)) {
    if (attempt.node != &connection) continue;
    attempts_.erase(id);
    if (attempt.message->current_attempt == id)
      abandon_attempt(*attempt.message, "connection_lost",
                      "connection closed before the response arrived");
  }
}

// Stops waiting for the current attempt, which may nevertheless have been applied.
void Engine::abandon_attempt(Message& message, const char* code, const char* reason) {
  message.current_attempt = 0;
  message.last_failure = Failure::not_applied(code, reason, "same");
  if (message.kind == Kind::sessionless_write) fail(message);
}

void Engine::fail(Message& message) {
  const auto failure = message.final_failure();
  for (std::size_t i = 0; i < message.calls.size(); ++i) settle(message, i, failure);
}

void Engine::settle(Message& message, std::size_t index, const Message::Outcome& outcome) {
  if (index >= message.calls.size() || !message.calls[index]) return;
  auto callback = std::exchange(message.calls[index], nullptr);
  --outstanding_;
  if (--message.unsettled == 0) {
    for (const auto id : message.attempts) attempts_.erase(id);
    if (message.session) message.session->unsettled.erase(message.first_sequence);
  }
  callback(outcome);
}

}  // namespace dkv
