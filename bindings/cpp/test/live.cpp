// Against a living cluster, named by the environment as ../with_cluster.sh does.

#include <sys/wait.h>
#include <unistd.h>

#include <cstdlib>
#include <ctime>
#include <memory>
#include <sstream>

#include "check.hpp"
#include "dkv/client.hpp"

namespace {

dkv::Options options() {
  dkv::Options it{.endpoints = {"127.0.0.1:1"},  // nobody listens there, which does no harm
                  .trust = std::getenv("DKV_TRUST"),
                  .certificate = std::getenv("DKV_CERTIFICATE"),
                  .key = std::getenv("DKV_KEY")};
  std::istringstream endpoints(std::getenv("DKV_ENDPOINTS"));
  for (std::string one; std::getline(endpoints, one, ',');) it.endpoints.push_back(one);
  return it;
}

void keys(dkv::Client& kv) {
  const std::string binary("\0\xff key", 6);
  const auto revision = kv.put(binary, "one");
  const auto item = kv.get(binary);
  check(item && item->value == "one" && item->key_revision == revision && item->author == "admin",
        "what was put is read");
  check(kv.put(binary, "two", {.expected = revision}) > revision, "put at the expected revision");
  check(code_of<dkv::ConditionFailed>([&] { kv.put(binary, "x", {.expected = revision}); }) ==
            "condition_failed",
        "a condition that fails is an error of its own");
  check(kv.put("single", "1", {.session = false}) > 0, "a write without a session");
  check(kv.erase(binary) > revision && kv.erase(binary) == 0, "deleted once");
  check(!kv.get(binary), "what was deleted is gone");
  check(code_of<dkv::Rejected>([&] { kv.put("", "x"); }) != "no error", "no empty key");
}

void any_operation(dkv::Client& kv) {
  const auto [index, hash] = dkv::elements<std::int64_t, std::string>(kv.call("hash").result);
  check(index > 0 && hash.size() == 16, "an operation without a method of its own");
  const auto local = kv.call("get", {"nowhere", true});
  check(local.result.is_nil() && local.lag_ms, "a serializable read tells its lag");
  check(code_of<dkv::Rejected>([&] { kv.call("nonsense", {dkv::Text{"x"}, 1, nullptr}); }) ==
            "unsupported",
        "one that no node knows yet");
}

void lonely_writes(dkv::Client& kv) {
  check(kv.call("add", {"sum", -2}).result.as<std::int64_t>() == -2, "a negative amount");
  std::vector<std::future<dkv::Answer>> calls;
  for (int n = 0; n < 20; ++n) calls.push_back(kv.call_async("copy", {"sum", "copied"}));
  for (int n = 0; n < 20; ++n)
    calls.push_back(kv.call_async("put", {"sum", "", nullptr, nullptr, nullptr, true}));
  for (auto& call : calls) check(call.get().revision > 0, "what must be alone is sent alone");
}

void watches(dkv::Client& kv) {
  const auto revision = kv.put("watched", "1") + 1;
  auto poll = kv.call_async("watch", {"watched", "watched0", revision, nullptr, 30'000},
                            {.timeout = dkv::Milliseconds(1000)});
  kv.call("watch", {"quiet", "quiet0", revision, nullptr, 2'000});
  kv.put("watched", "2");
  const auto answer = poll.get();
  const auto [events] = dkv::elements<std::vector<msgpack::object>>(answer.result);
  check(events.size() == 1, "a watch may wait for longer than silence and the timeout");
}

void sizes(dkv::Client& kv) {
  for (const auto bytes : {2 << 20, 8 << 20})
    check(code_of<dkv::Rejected>([&] { kv.put("big", std::string(bytes, 'x')); }) == "too_large",
          "what is too large is rejected");
  check(kv.put("fits", std::string(1 << 20, 'x')) > 0, "a megabyte");
}

void many(dkv::Client& kv) {
  std::vector<std::future<std::int64_t>> puts;
  for (int n = 0; n < 1500; ++n)
    puts.push_back(kv.put_async("many/" + std::to_string(n), std::to_string(n)));
  for (auto& put : puts) check(put.get() > 0, "one of many");
  const auto listing = kv.list(dkv::prefix("many/"), {.page = 400});
  bool sorted = listing.items.size() == 1500;
  for (std::size_t at = 1; at < listing.items.size(); ++at)
    sorted = sorted && listing.items[at - 1].key < listing.items[at].key;
  check(sorted, "four pages, each key once and in order");
  const auto names =
      kv.list({.start = "many/1", .end = "many/2"}, {.serializable = true, .keys_only = true});
  check(!names.items.empty() && names.items[0].value.empty(), "keys only");
}

void nobody_there() {
  auto nowhere = options();
  nowhere.endpoints = {"127.0.0.1:1"};
  dkv::Client kv(nowhere);
  std::string words;
  try {
    kv.put("k", "v", {.timeout = dkv::Milliseconds(200)});
  } catch (const dkv::Rejected& error) {
    words = error.what();
  }
  check(words.find("nothing answers at 127.0.0.1:1") != std::string::npos, "and it says why");
}

void bundles() {
  const std::string bundle = std::getenv("DKV_BUNDLE"), bare = std::getenv("DKV_WRITER_BUNDLE");
  check(dkv::Client({.bundle = bundle}).put("bundled", "v") > 0, "a bundle is all that it takes");
  dkv::Client elsewhere({.endpoints = {"127.0.0.1:1"}, .bundle = bundle});
  check(code_of<dkv::Rejected>([&] { elsewhere.get("k", {.timeout = dkv::Milliseconds(500)}); }) ==
            "timeout",
        "given endpoints overrule the bundle's");
  check(words_of<dkv::Rejected>([&] { dkv::Client({.bundle = bare}); }).find("has no endpoints") !=
            std::string::npos,
        "a bundle without endpoints says so");
  check(code_of<dkv::Rejected>([&] { dkv::Client({.key = "k", .bundle = bundle}); }) ==
            "bad_request",
        "a bundle and a key are one too many");
}

void denials(dkv::Client& admin) {
  const dkv::Options writer{.endpoints = options().endpoints,
                            .bundle = std::getenv("DKV_WRITER_BUNDLE")};
  dkv::Client kv(writer);
  admin.call("access_grant", {dkv::Text{"app"}, "app/", true});
  check(kv.put("app/k", "v") > 0, "a write within the grant");
  check(code_of<dkv::Rejected>([&] { kv.put("k", "v"); }) == "denied", "a write without a grant");
  check(code_of<dkv::Rejected>([&] { kv.get("k"); }) == "denied", "a read without a grant");
  const std::int64_t now = std::time(nullptr);
  admin.call("access_revoke", {dkv::Text{"app"}, (now + 1) * 1000, now + 3600});
  dkv::Client later(writer);
  for (auto* it : {&kv, &later}) {
    check(code_of<dkv::Error>([&] { it->put("app/k", "v"); }) == "denied", "a revoked key writes");
    check(code_of<dkv::Rejected>([&] { it->get("app/k"); }) == "denied", "a revoked key reads");
  }
}

void forked() {
  auto kv = std::make_unique<dkv::Client>(options());
  kv->put("k", "v");
  if (const auto child = fork()) {
    int status = 1;
    check(waitpid(child, &status, 0) == child && status == 0, "a forked child is refused and ends");
    check(kv->get("k").has_value(), "and the parent goes on");
  } else {
    const auto code = code_of<dkv::Rejected>([&] { kv->get("k"); });
    kv.reset();
    _exit(code == "lost" ? 0 : 1);
  }
}

}  // namespace

int main() {
  dkv::Client kv(options());
  keys(kv);
  any_operation(kv);
  lonely_writes(kv);
  watches(kv);
  sizes(kv);
  many(kv);
  nobody_there();
  bundles();
  denials(kv);
  forked();
  return verdict();
}
