// Tests transactions, leases, watches and locks against the running cluster in $DKV_BUNDLE.

#include <sys/wait.h>
#include <unistd.h>

#include <csignal>
#include <cstdlib>
#include <iostream>
#include <map>
#include <mutex>
#include <set>
#include <thread>

#include "check.hpp"
#include "dkv/client.hpp"

using namespace std::chrono_literals;
using dkv::Compare, dkv::Do;

static_assert(std::ranges::input_range<dkv::Watch>);
static_assert(std::is_nothrow_move_assignable_v<dkv::LockGuard> &&
              !std::is_copy_constructible_v<dkv::LockGuard>);

namespace {

using Map = std::map<std::string, msgpack::object>;

constexpr auto long_ttl = 1h;  // Long enough that no lease expires during a test.

dkv::Options options() { return {.bundle = std::getenv("DKV_BUNDLE"), .timeout = 60s}; }

std::vector<dkv::Item> keys(dkv::Client& kv, const std::string& prefix) {
  return kv.list(dkv::prefix(prefix)).items;
}

// The next events, as "key=value" or "-key"; a ";" follows each that is `last`.
std::string next_events(dkv::Watch& watch, int count) {
  std::string text;
  while (count-- > 0) {
    const auto event = watch.next().value();
    text += (event.deleted ? '-' + event.key : event.key + '=' + event.value) +
            (event.last ? ";" : " ");
  }
  return text;
}

void compact(dkv::Client& kv) {
  kv.call("compact", {kv.put("compacted", "here").mod_revision});
  // A linearizable read makes the serving node apply the compaction.
  for (int node = 0; node < 3; ++node) kv.get("compacted");
}

// Returns whether the node that serves the client's reads has compacted versions left to purge.
bool is_purging(dkv::Client& kv) {
  const auto status = kv.call("status", {});
  return status.result.as<Map>()["state_machine"].as<Map>()["compacting"].as<bool>();
}

void test_transactions(dkv::Client& kv) {
  const auto revision = kv.put("t/a", "1").mod_revision;
  const dkv::Txn swap{
      .when = {Compare::value("t/a") == "1",
               Compare::count(dkv::prefix("t/")) < 2 &&
               Compare::mod_revision("t/a") > revision - 1},
      .then = {Do::put("t/a", "2"), Do::add("t/n", 5), Do::list(dkv::prefix("t/"), 1),
               Do::txn({.when = {Compare::version("t/a") != 1}, .otherwise = {Do::get("t/no")}})},
      .otherwise = {Do::get("t/a")}};
  const auto result = kv.txn(swap);
  check(result && result.store_revision == revision + 1 && result.results[1].number() == 5,
        "`then` runs if all comparisons succeed");
  const auto& page = result.results[2].listing();
  check(page.items.size() == 1 && page.items[0].value == "2" &&
            kv.list(dkv::prefix("t/"), {.token = page.token}).items.at(0).key == "t/n",
        "a list sees earlier writes and can be continued");
  const auto& nested = result.results[3].txn();
  check(!nested && !nested.results[0].item(), "a nested transaction");
  const auto again = kv.txn_async(swap).get();
  check(!again.succeeded && again.results[0].item()->value == "2",
        "`otherwise` runs if a comparison fails");
  check(kv.get("t/a", {.revision = revision})->value == "1", "an older revision");
  try {
    kv.txn({.then = {Do::erase("t/a"), Do::put("t/b", "", 12345)}});
    check(false, "a put with an unknown lease is rejected");
  } catch (const dkv::Rejected& error) {
    check(error.failure().txn_index == 1 && kv.get("t/a"),
          "the error has the operation's index, and nothing is applied");
  }
  kv.txn({.then = {Do::put("~a", ""), Do::put("~b", ""), Do::put("~c", "")}});
  check(kv.txn({.then = {Do::erase_from("~b")}}).results[0].number() == 2 && kv.erase("~a"),
        "erase_from deletes all later keys");
  check(kv.txn({.then = {Do::erase(dkv::prefix("t/"))}}).results[0].number() == 2,
        "a range delete returns the key count");
}

void test_leases(dkv::Client& kv) {
  {
    auto lease = kv.lease(long_ttl);
    kv.put("l/a", "1", {.lease = lease.id()});
    kv.put("l/a", "2", {.ignore_lease = true});
    check(kv.get("l/a")->lease == lease.id(), "a key has its lease");
    check(lease.left() > 50min && lease.left() <= 54min, "90 % of the TTL are trusted");
    auto moved = std::move(lease);
    check(!lease.is_held() && lease.revoke() && moved.is_held() && kv.get("l/a"),
          "moving a lease does not revoke it");
    check(error_code_of<dkv::LeaseLost>([&] { lease.id(); }) == "lease_lost",
          "a moved-from lease has no ID");
    moved = kv.lease(long_ttl);
    check(!kv.get("l/a"), "an assignment revokes the lease that it replaces");
    kv.put("l/b", "1", {.lease = moved.id()});
  }
  check(!kv.get("l/b"), "leaving the scope revokes the lease");

  const auto lease = kv.lease(9s);
  std::promise<std::string> called;
  const auto thread = std::this_thread::get_id();
  const std::stop_callback on_loss(lease.stop_token(), [&] {
    check(lease.lost().wait_for(0s) == std::future_status::ready, "a callback can read the reason");
    const bool already_lost = std::this_thread::get_id() == thread;
    called.set_value(already_lost ? "bad_request"
                                  : error_code_of<dkv::Rejected>([&] { kv.get("k"); }));
  });
  kv.call("lease_revoke", {lease.id()});
  lease.lost().wait();
  check(error_code_of<dkv::LeaseLost>([&] { lease.check(); }) == "lease_lost",
        "a revoked lease is lost");
  check(called.get_future().get() == "bad_request", "a callback cannot hang the client");
}

void test_watches(dkv::Client& kv) {
  const auto first = kv.put("w/a", "1").mod_revision;
  kv.put("w/b", "1");
  auto now = kv.watch(dkv::prefix("w/"), {.prev_kv = true});
  auto after = kv.watch(dkv::prefix("w/"), {.after = first});
  auto all = kv.watch(dkv::prefix("w/"), {.initial = true});
  auto one = kv.watch(dkv::key("w/a"), {.initial = true});
  check(!now.next(10ms), "nothing has happened yet");
  kv.txn({.then = {Do::put("w/ab", "2"), Do::erase("w/a")}});
  check(!now.next()->prev_kv && now.next()->prev_kv.value().value == "1",
        "a watch starts at the current revision");
  check(next_events(after, 3) == "w/b=1;w/ab=2 -w/a;", "a watch starts after a given revision");
  check(next_events(all, 4) == "w/a=1 w/b=1;w/ab=2 -w/a;", "a watch starts with the existing keys");
  check(next_events(one, 2) == "w/a=1;-w/a;", "a single-key watch ignores other keys");

  auto behind = kv.watch(dkv::prefix("w/"));
  kv.put("w/c", "1");
  compact(kv);
  while (is_purging(kv)) {
    // A node delivers compacted events until it has purged them.
  }
  for (const char* description : {"a compacted watch fails", "a compacted watch keeps failing"})
    check(error_code_of<dkv::Compacted>([&] { behind.next(); }) == "compacted", description);

  std::stop_source source;
  auto quiet = kv.watch(dkv::key("quiet"));
  auto token = kv.watch(dkv::key("quiet"), {.stop = source.get_token()});
  const std::jthread reader(
      [&] { check(!quiet.next() && !token.next(), "another thread can stop a watch"); });
  kv.get("quiet");
  quiet.stop();
  source.request_stop();
}

// A watch response holds at most 1,000 events, so this revision spans two responses.
void test_large_revisions(dkv::Client& kv) {
  std::vector<std::future<dkv::Written>> puts;
  for (int n = 0; n < 1100; ++n) puts.push_back(kv.put_async("big/" + std::to_string(n), ""));
  for (auto& put : puts) put.get();
  {
    // The lock key may be on either page of the list.
    const auto lock = kv.acquire("big", {.ttl = long_ttl});
    check(kv.holder("big").value().create_revision == lock.token(), "other keys do not contend");
  }
  auto watch = kv.watch(dkv::prefix("big/"));
  kv.txn({.then = {Do::erase(dkv::prefix("big/"))}});
  int count = 1;
  while (!watch.next()->last) ++count;
  check(count == 1100, "only the final event of a split revision is marked last");
}

void test_locks(dkv::Client& kv) {
  const dkv::LockOptions lock_options{.ttl = long_ttl, .value = "me"};
  const auto nested = kv.acquire("k/nested", lock_options);
  check(!kv.holder("k"), "a nested name is a separate lock");
  auto lock = kv.try_acquire("k", lock_options).value();
  const auto holder = kv.holder("k").value();
  check(holder.value == "me" && holder.create_revision == lock.token(),
        "holder() returns the value and token");
  check(!kv.try_acquire("k", lock_options) && !kv.try_acquire_for("k", 50ms, lock_options),
        "a held lock cannot be acquired");
  while (keys(kv, "k/").size() > 2) {
    // Wait until the timed-out waiter has removed its key.
  }

  auto queue = kv.watch(dkv::prefix("k/"));
  std::stop_source cancellation;
  auto second = std::async(std::launch::async,
                           [&] { return kv.acquire("k", lock_options, cancellation.get_token()); });
  const auto second_key = queue.next()->key;
  auto third = std::async(std::launch::async, [&] { return kv.acquire("k", lock_options); });
  queue.next();
  cancellation.request_stop();
  check(!second.get(), "a waiter gives up");
  while (kv.get(second_key)) {
  }
  check(third.wait_for(300ms) == std::future_status::timeout,
        "a cancelled waiter does not pass the lock on");
  const auto fence = lock.fence();
  check(kv.txn({.when = {fence}}).succeeded, "the fence holds");
  check(lock.release() && !lock.is_held() && lock.release(), "release is idempotent");
  lock = third.get();
  check(lock.token() > holder.create_revision && !kv.txn({.when = {fence}}).succeeded,
        "the next holder fences out the previous one");
  check(lock.release() && keys(kv, "k/").size() == 1, "no key is left");
  check(error_code_of<dkv::Rejected>([&] { (void)kv.acquire(""); }) == "bad_request",
        "an empty lock name is rejected");
}

void test_modified_lock_keys(dkv::Client& kv) {
  const auto lock = kv.acquire("b", {.ttl = long_ttl});
  const auto lock_item = kv.holder("b").value();
  const auto fence_holds = [&] { return kv.txn({.when = {lock.fence()}}).succeeded; };
  kv.put(lock_item.key, "1", {.ignore_lease = true});
  compact(kv);  // This usually happens before the holder starts watching its key.
  check(fence_holds(), "a put that keeps the lease keeps the lock");

  const auto other = kv.acquire("c", {.ttl = long_ttl});
  const auto key = kv.holder("c").value().key;
  for (const char* value : {"1", "2", "3"}) kv.put(key, value, {.ignore_lease = true});
  // Wait until the holder has observed the puts.
  while (!kv.txn({.when = {other.fence()}}).succeeded) other.check();

  check(lock.is_held(), "a compaction keeps the lock");
  kv.put(lock_item.key, "without its lease");
  check(!fence_holds(), "detaching the key from its lease fails the fence");
  check(lock.lost().get().starts_with("the lock's key") && !lock.is_held(),
        "the holder is notified of the loss");
  while (kv.get(lock_item.key)) {
    // Wait until the former holder deletes the key.
  }
}

void test_handles_outliving_the_client(dkv::Client& kv) {
  auto client = std::make_unique<dkv::Client>(options());
  (void)client->acquire("o/released", {.ttl = long_ttl});
  auto lock = client->acquire("o/kept", {.ttl = long_ttl});
  auto watch = client->watch(dkv::key("quiet"));
  auto reader = std::async(std::launch::async,
                           [&] { return error_code_of<dkv::Rejected>([&] { watch.next(); }); });
  client.reset();
  check(!lock.is_held() && lock.lost().get().contains("closed"),
        "a lock is lost with its client");
  check(!lock.release() && reader.get() == "connection_lost",
        "release and watch fail after the client closes");
  check(keys(kv, "o/").size() == 1, "a release arrives before its client closes");
}

void test_fork(dkv::Client& kv) {
  std::optional lock = kv.acquire("f", {.ttl = long_ttl});
  if (const auto child = fork()) {
    int status = 1;
    check(waitpid(child, &status, 0) == child && status == 0, "a forked child holds nothing");
    check(lock->is_held() && kv.holder("f"), "a forked child does not release the parent's lock");
  } else {
    const bool held = lock->is_held();
    lock.reset();
    _exit(held);
  }
}

void test_extreme_arguments(dkv::Client& kv) {
  constexpr auto infinite = dkv::Milliseconds::max();
  dkv::Client client({.bundle = options().bundle, .timeout = infinite});
  check(error_code_of<dkv::Error>([&] {
          check(client.acquire("e", {.ttl = long_ttl}).release() && keys(client, "e/").empty(),
                "a client with an endless timeout releases");
        }) == "no error",
        "an endless timeout does not overflow");
  for (const std::int64_t after : {std::int64_t{-1}, INT64_MAX})
    check(error_message_of<dkv::Rejected>([&] {
            (void)kv.watch({}, {.after = after});
          }).starts_with("bad_request: `after`"),
          "a watch cannot begin after " + std::to_string(after));
}

void test_unreachable_cluster() {
  dkv::Client kv({.endpoints = {"127.0.0.1:1"}, .insecure = true, .timeout = 100ms});
  check(error_code_of<dkv::Rejected>([&] { (void)kv.acquire("k"); }) == "timeout" &&
            error_code_of<dkv::Rejected>([&] { (void)kv.watch({}); }) == "timeout",
        "a wrong address is noticed");
}

// Captures what any thread writes to std::clog.
class CapturedLog : std::streambuf {
 public:
  ~CapturedLog() override { std::clog.rdbuf(original_); }

  bool contains(const std::string& part) {
    const std::lock_guard lock(mutex_);
    return text_.contains(part);
  }

  void expect(const std::string& part) {
    for (int tries = 0; tries < 600 && !contains(part); ++tries) std::this_thread::sleep_for(100ms);
    check(contains(part), "the log says: " + part);
  }

 private:
  std::streamsize xsputn(const char* data, std::streamsize size) override {
    const std::lock_guard lock(mutex_);
    text_.append(data, size);
    return size;
  }

  std::mutex mutex_;
  std::string text_;
  std::streambuf* const original_ = std::clog.rdbuf(this);
};

void test_outages_are_logged() {
  std::set<pid_t> nodes;
  while (nodes.size() < 3) {
    const auto status = dkv::Client(options()).call("status", {});  // Each picks a random node.
    nodes.insert(status.result.as<Map>()["node"].as<Map>()["pid"].as<pid_t>());
  }
  CapturedLog log;
  dkv::Client kv({.bundle = std::getenv("DKV_BUNDLE")});
  auto watch = kv.watch(dkv::prefix("outage/"));
  const auto lease = kv.lease(21s);
  for (const auto node : nodes) kill(node, SIGSTOP);
  auto locked =
      std::async(std::launch::async, [&] { return kv.acquire("outage", {.value = "secret"}); });
  watch.next(0ms);
  log.expect("dkv: cannot acquire lock 'outage', retrying: timeout: ");
  log.expect("dkv: cannot continue a watch, retrying: timeout: ");
  log.expect("dkv: cannot renew lease ");
  for (const auto node : nodes) kill(node, SIGCONT);
  locked.get();
  watch.next();
  check(log.contains("dkv: able to acquire lock 'outage' again\n"), "a lock logs its recovery");
  check(log.contains("dkv: able to continue a watch again\n"), "a watch logs its recovery");
  check(!log.contains("secret"), "values are not logged");
}

// Flushes, so that a run that is killed for hanging still shows where it was.
void begin_step(const char* name) { std::cout << "step: " << name << std::endl; }

}  // namespace

int main() {
  begin_step("setup");
  dkv::Client kv(options());
  // While the other tests run, a newer lease with the same TTL expires because it is not renewed.
  const auto renewed = kv.lease(12s);
  kv.call("lease_grant", {7, 12'000});
  kv.put("renewed", "", {.lease = renewed.id()});
  kv.put("expires", "", {.lease = 7});

  begin_step("transactions");
  test_transactions(kv);
  begin_step("leases");
  test_leases(kv);
  begin_step("watches");
  test_watches(kv);
  begin_step("large revisions");
  test_large_revisions(kv);
  begin_step("locks");
  test_locks(kv);
  begin_step("modified lock keys");
  test_modified_lock_keys(kv);
  begin_step("handles outliving the client");
  test_handles_outliving_the_client(kv);
  begin_step("fork");
  test_fork(kv);
  begin_step("extreme arguments");
  test_extreme_arguments(kv);
  begin_step("unreachable cluster");
  test_unreachable_cluster();

  begin_step("expiry");
  auto expiry = kv.watch(dkv::key("expires"));
  if (kv.get("expires")) check(expiry.next()->lease == 7, "an expiry names its lease");
  check(renewed.is_held() && kv.get("renewed"), "a lease renews itself");
  begin_step("outages are logged");
  test_outages_are_logged();  // Last, because the outage outlasts that lease.
  begin_step("shutdown");
  return report_results();
}
