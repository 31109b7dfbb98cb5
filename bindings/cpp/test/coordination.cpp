// Transactions, leases, watches and locks against a living cluster, that of $DKV_BUNDLE.

#include <sys/wait.h>
#include <unistd.h>

#include <cstdlib>
#include <thread>

#include "check.hpp"
#include "dkv/client.hpp"

using namespace std::chrono_literals;
using dkv::Compare, dkv::Do;

static_assert(std::ranges::input_range<dkv::Watch>);
static_assert(std::is_nothrow_move_assignable_v<dkv::Lock> &&
              !std::is_copy_constructible_v<dkv::Lock>);

namespace {

constexpr auto long_ttl = 1h;  // whatever ends here was ended, and has not expired

dkv::Options options() { return {.bundle = std::getenv("DKV_BUNDLE"), .timeout = 60s}; }

std::vector<dkv::Item> keys(dkv::Client& kv, const std::string& prefix) {
  return kv.list(dkv::prefix(prefix)).items;
}

// The next events, as "key=value" or "-key"; a ";" follows each that is `last`.
std::string told(dkv::Watch& watch, int count) {
  std::string text;
  while (count-- > 0) {
    const auto it = watch.next().value();
    text += (it.deleted ? '-' + it.key : it.key + '=' + it.value) + (it.last ? ";" : " ");
  }
  return text;
}

void compact(dkv::Client& kv) {
  kv.call("compact", {kv.put("compacted", "here")});
  for (int node = 0; node < 3; ++node) kv.get("compacted");  // each that answers reads catches up
}

void transactions(dkv::Client& kv) {
  const auto revision = kv.put("t/a", "1");
  const dkv::Txn swap{
      .when = {Compare::value("t/a") == "1",
               Compare::count(dkv::prefix("t/")) < 2 && Compare::revision("t/a") > revision - 1},
      .then = {Do::put("t/a", "2"), Do::add("t/n", 5), Do::list(dkv::prefix("t/"), 1),
               Do::txn({.when = {Compare::version("t/a") != 1}, .otherwise = {Do::get("t/no")}})},
      .otherwise = {Do::get("t/a")}};
  const auto done = kv.txn(swap);
  check(done.succeeded && done.revision == revision + 1 && done.results[1].number() == 5,
        "all compares hold: `then`");
  const auto& page = done.results[2].listing();
  check(page.items.size() == 1 && page.items[0].value == "2" &&
            kv.list(dkv::prefix("t/"), {.token = page.token}).items.at(0).key == "t/n",
        "a list sees the changes before it, and is continued");
  const auto& nested = done.results[3].txn();
  check(!nested.succeeded && !nested.results[0].item(), "a nested transaction");
  const auto again = kv.txn_async(swap).get();
  check(!again.succeeded && again.results[0].item()->value == "2", "one fails: `otherwise`");
  check(kv.get("t/a", {.revision = revision})->value == "1", "an older revision");
  try {
    kv.txn({.then = {Do::erase("t/a"), Do::put("t/b", "", 12345)}});
    check(false, "a put under a lease that nobody granted is refused");
  } catch (const dkv::Rejected& error) {
    check(error.failure().at == 1 && kv.get("t/a"), "a refusal has its place, and nothing changes");
  }
  check(kv.txn({.then = {Do::erase(dkv::prefix("t/"))}}).results[0].number() == 2, "a range");
}

void leases(dkv::Client& kv) {
  {
    auto lease = kv.lease(long_ttl);
    kv.put("l/a", "1", {.lease = lease.id()});
    kv.put("l/a", "2", {.keep_lease = true});
    check(kv.get("l/a")->lease == lease.id(), "a key has its lease");
    check(lease.left() > 50min && lease.left() <= 54min, "90 % of the TTL are trusted");
    auto moved = std::move(lease);
    check(!lease.held() && lease.revoke() && moved.held() && kv.get("l/a"), "a move ends nothing");
    check(code_of<dkv::LeaseLost>([&] { lease.id(); }) == "lease_lost", "and leaves nothing");
    moved = kv.lease(long_ttl);
    check(!kv.get("l/a"), "an assignment revokes the lease that it replaces");
    kv.put("l/b", "1", {.lease = moved.id()});
  }
  check(!kv.get("l/b"), "the end of the scope revokes it");

  const auto lease = kv.lease(9s);
  std::promise<std::string> called;
  const auto thread = std::this_thread::get_id();
  const std::stop_callback on_loss(lease.stop_token(), [&] {
    check(lease.lost().wait_for(0s) == std::future_status::ready, "a callback can read why");
    const bool is_late = std::this_thread::get_id() == thread;  // it was lost already
    called.set_value(is_late ? "bad_request" : code_of<dkv::Rejected>([&] { kv.get("k"); }));
  });
  kv.call("revoke", {lease.id()});
  lease.lost().wait();
  check(code_of<dkv::LeaseLost>([&] { lease.check(); }) == "lease_lost", "a revoked lease is lost");
  check(called.get_future().get() == "bad_request", "a callback cannot hang the client");
}

void watches(dkv::Client& kv) {
  const auto first = kv.put("w/a", "1");
  kv.put("w/b", "1");
  auto now = kv.watch(dkv::prefix("w/"), {.previous = true});
  auto after = kv.watch(dkv::prefix("w/"), {.after = first});
  auto all = kv.watch(dkv::prefix("w/"), {.initial = true});
  auto one = kv.watch(dkv::key("w/a"), {.initial = true});
  check(!now.next(10ms), "nothing has happened yet");
  kv.txn({.then = {Do::put("w/ab", "2"), Do::erase("w/a")}});
  check(!now.next()->previous && now.next()->previous.value().value == "1", "from now on");
  check(told(after, 3) == "w/b=1;w/ab=2 -w/a;", "after a revision");
  check(told(all, 4) == "w/a=1 w/b=1;w/ab=2 -w/a;", "with the initial keys");
  check(told(one, 2) == "w/a=1;-w/a;", "of one key");

  for (;;) {  // again if the node that is asked has not applied the compaction yet
    auto behind = kv.watch(dkv::prefix("w/"));
    kv.put("w/c", "1");
    compact(kv);
    if (code_of<dkv::Compacted>([&] { behind.next(); }) == "no error") continue;
    check(code_of<dkv::Compacted>([&] { behind.next(); }) == "compacted", "no gap is hidden");
    break;
  }

  std::stop_source source;
  auto quiet = kv.watch(dkv::key("quiet"));
  auto token = kv.watch(dkv::key("quiet"), {.stop = source.get_token()});
  const std::jthread reader([&] { check(!quiet.next() && !token.next(), "another thread stops"); });
  kv.get("quiet");
  quiet.stop();
  source.request_stop();
}

// One answer holds 1,000 events.
void large_revisions(dkv::Client& kv) {
  std::vector<std::future<std::int64_t>> puts;
  for (int n = 0; n < 1100; ++n) puts.push_back(kv.put_async("big/" + std::to_string(n), ""));
  for (auto& put : puts) put.get();
  {
    const auto lock = kv.lock("big", {.ttl = long_ttl});  // its key is on either page of the list
    check(kv.holder("big").value().created == lock.token(), "other keys do not contend");
  }
  auto watch = kv.watch(dkv::prefix("big/"));
  kv.txn({.then = {Do::erase(dkv::prefix("big/"))}});
  int count = 1;
  while (!watch.next()->last) ++count;
  check(count == 1100, "a revision that takes two answers ends once");
}

void locks(dkv::Client& kv) {
  const dkv::LockOptions lasting{.ttl = long_ttl, .value = "me"};
  const auto nested = kv.lock("k/nested", lasting);
  check(!kv.holder("k"), "a lock with a longer name is another one");
  auto lock = kv.try_lock("k", lasting).value();
  const auto holder = kv.holder("k").value();
  check(holder.value == "me" && holder.created == lock.token(), "who holds it");
  check(!kv.try_lock("k", lasting) && !kv.try_lock_for("k", 50ms, lasting), "only one holds it");
  while (keys(kv, "k/").size() > 2) {  // until the one that gave up has withdrawn
  }

  auto queue = kv.watch(dkv::prefix("k/"));
  std::stop_source impatience;
  auto second =
      std::async(std::launch::async, [&] { return kv.lock("k", lasting, impatience.get_token()); });
  const auto second_key = queue.next()->key;
  auto third = std::async(std::launch::async, [&] { return kv.lock("k", lasting); });
  queue.next();
  impatience.request_stop();
  check(!second.get(), "a waiter gives up");
  while (kv.get(second_key)) {
  }
  check(third.wait_for(300ms) == std::future_status::timeout, "which makes nobody the holder");
  const auto fence = lock.fence();
  check(kv.txn({.when = {fence}}).succeeded, "the fence holds");
  check(lock.release() && !lock.held() && lock.release(), "released, once");
  lock = third.get();
  check(lock.token() > holder.created && !kv.txn({.when = {fence}}).succeeded, "the next holder");
  check(lock.release() && keys(kv, "k/").size() == 1, "no key is left");
  check(code_of<dkv::Rejected>([&] { (void)kv.lock(""); }) == "bad_request", "it needs a name");
}

void broken_locks(dkv::Client& kv) {
  const auto lock = kv.lock("b", {.ttl = long_ttl});
  const auto own = kv.holder("b").value();
  const auto fence_holds = [&] { return kv.txn({.when = {lock.fence()}}).succeeded; };
  kv.put(own.key, "1", {.keep_lease = true});
  compact(kv);  // usually before the holder has begun to watch its key
  check(fence_holds(), "a put that keeps the lease is no break");

  const auto other = kv.lock("c", {.ttl = long_ttl});
  const auto key = kv.holder("c").value().key;
  for (const char* value : {"1", "2", "3"}) kv.put(key, value, {.keep_lease = true});
  while (!kv.txn({.when = {other.fence()}}).succeeded) other.check();  // until it has seen them

  check(lock.held(), "nor is a compaction");
  kv.put(own.key, "without its lease");
  check(!fence_holds(), "a put without the lease is a break");
  check(lock.lost().get().starts_with("Its key") && !lock.held(), "the holder learns of it");
  while (kv.get(own.key)) {  // and deletes the key
  }
}

void outliving(dkv::Client& kv) {
  auto client = std::make_unique<dkv::Client>(options());
  (void)client->lock("o/released", {.ttl = long_ttl});
  auto lock = client->lock("o/kept", {.ttl = long_ttl});
  auto watch = client->watch(dkv::key("quiet"));
  auto reader =
      std::async(std::launch::async, [&] { return code_of<dkv::Rejected>([&] { watch.next(); }); });
  client.reset();
  check(!lock.held() && lock.lost().get().find("closed") != std::string::npos,
        "a lock is lost with its client");
  check(!lock.release() && reader.get() == "lost", "and a watch says so");
  check(keys(kv, "o/").size() == 1, "a release arrives before its client closes");
}

void forked(dkv::Client& kv) {
  std::optional lock = kv.lock("f", {.ttl = long_ttl});
  if (const auto child = fork()) {
    int status = 1;
    check(waitpid(child, &status, 0) == child && status == 0, "a forked child holds nothing");
    check(lock->held() && kv.holder("f"), "and releases nothing");
  } else {
    const bool held = lock->held();
    lock.reset();
    _exit(held);
  }
}

void extremes(dkv::Client& kv) {
  constexpr auto endless = dkv::Milliseconds::max();
  dkv::Client patient({.bundle = options().bundle, .timeout = endless});
  check(code_of<dkv::Error>([&] {
          check(patient.lock("e", {.ttl = long_ttl}).release() && keys(patient, "e/").empty(),
                "a client with an endless timeout releases");
        }) == "no error",
        "an endless timeout does not overflow");
  for (const std::int64_t after : {std::int64_t{-1}, INT64_MAX})
    check(words_of<dkv::Rejected>([&] { (void)kv.watch({}, {.after = after}); })
              .starts_with("bad_request: `after`"),
          "a watch cannot begin after " + std::to_string(after));
}

void nobody_there() {
  dkv::Client kv({.endpoints = {"127.0.0.1:1"}, .timeout = 100ms});
  check(code_of<dkv::Rejected>([&] { (void)kv.lock("k"); }) == "timeout" &&
            code_of<dkv::Rejected>([&] { (void)kv.watch({}); }) == "timeout",
        "a wrong address is noticed");
}

}  // namespace

int main() {
  dkv::Client kv(options());
  // While the others run, a younger lease of the same TTL expires.
  const auto renewed = kv.lease(12s);
  kv.call("grant", {7, 12'000});
  kv.put("renewed", "", {.lease = renewed.id()});
  kv.put("expires", "", {.lease = 7});

  transactions(kv);
  leases(kv);
  watches(kv);
  large_revisions(kv);
  locks(kv);
  broken_locks(kv);
  outliving(kv);
  forked(kv);
  extremes(kv);
  nobody_there();

  auto expiry = kv.watch(dkv::key("expires"));
  if (kv.get("expires")) check(expiry.next()->lease == 7, "an expiry names its lease");
  check(renewed.held() && kv.get("renewed"), "a lease renews itself");
  return verdict();
}
