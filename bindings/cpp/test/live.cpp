// Tests basic operations against the running cluster that with_cluster.sh provides.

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
  dkv::Options result{.endpoints = {"127.0.0.1:1"},  // An unreachable endpoint must be tolerated.
                      .trust = std::getenv("DKV_TRUST"),
                      .certificate = std::getenv("DKV_CERTIFICATE"),
                      .key = std::getenv("DKV_KEY")};
  std::istringstream endpoints(std::getenv("DKV_ENDPOINTS"));
  for (std::string address; std::getline(endpoints, address, ',');)
    result.endpoints.push_back(address);
  return result;
}

void test_put_get_delete(dkv::Client& kv) {
  const std::string binary("\0\xff key", 6);
  const auto revision = kv.put(binary, "one").mod_revision;
  const auto item = kv.get(binary);
  check(item && item->value == "one" && item->mod_revision == revision && item->author == "admin",
        "get returns the written item");
  check(kv.put(binary, "two", {.expected = revision}).mod_revision > revision,
        "put at the expected revision");
  check(error_code_of<dkv::ConditionFailed>([&] { kv.put(binary, "x", {.expected = revision}); }) ==
            "condition_failed",
        "a revision mismatch throws ConditionFailed");
  const auto actual = std::to_string(kv.put("conflict", "1").mod_revision);
  check(error_message_of<dkv::ConditionFailed>([&] { kv.put("conflict", "2", {.expected = 1}); }) ==
            "condition_failed: key \"conflict\" is at revision " + actual + ", expected 1",
        "a revision mismatch names the key and both revisions");
  check(kv.put("single", "1", {.session = false}).mod_revision > 0, "a write without a session");
  const auto deleted = kv.erase(binary);
  check(deleted && deleted.count == 1 && deleted.store_revision > revision, "a delete is true");
  const auto missing = kv.erase(binary);
  check(!missing && missing.store_revision >= deleted.store_revision, "a second delete is false");
  check(!kv.get(binary), "a deleted key is not found");
  check(error_code_of<dkv::Rejected>([&] { kv.put("", "x"); }) != "no error", "no empty key");
}

void test_generic_call(dkv::Client& kv) {
  const auto [index, hash] = dkv::elements<std::int64_t, std::string>(kv.call("hash").result);
  check(index > 0 && hash.size() == 16, "an operation without a method of its own");
  const auto local = kv.call("get", {"nowhere", true});
  check(local.result.is_nil() && local.lag_ms, "a serializable read reports its lag");
  check(error_code_of<dkv::Rejected>([&] { kv.call("nonsense", {dkv::Text{"x"}, 1, nullptr}); }) ==
            "unsupported",
        "an unknown operation is rejected");
}

void test_unbatchable_writes(dkv::Client& kv) {
  check(kv.call("add", {"sum", -2}).result.as<std::int64_t>() == -2, "a negative amount");
  std::vector<std::future<dkv::Response>> calls;
  for (int n = 0; n < 20; ++n) calls.push_back(kv.call_async("copy", {"sum", "copied"}));
  for (int n = 0; n < 20; ++n)
    calls.push_back(kv.call_async("put", {"sum", "", nullptr, nullptr, nullptr, true}));
  for (auto& call : calls)
    check(call.get().store_revision > 0, "unbatchable writes are sent separately");
}

void test_long_poll(dkv::Client& kv) {
  const auto revision = kv.put("watched", "1").mod_revision + 1;
  auto poll = kv.call_async("watch", {"watched", "watched0", revision, nullptr, 30'000},
                            {.timeout = dkv::Milliseconds(1000)});
  kv.call("watch", {"quiet", "quiet0", revision, nullptr, 2'000});
  kv.put("watched", "2");
  const auto response = poll.get();
  const auto [events] = dkv::elements<std::vector<msgpack::object>>(response.result);
  check(events.size() == 1, "a long poll outlasts the attempt and call timeouts");
}

void test_size_limits(dkv::Client& kv) {
  for (const auto bytes : {2 << 20, 20 << 20})
    check(error_code_of<dkv::Rejected>([&] { kv.put("big", std::string(bytes, 'x')); }) ==
              "too_large",
          "an oversized value is rejected");
  check(kv.put("fits", std::string(1 << 20, 'x')).mod_revision > 0, "a 1 MiB value is accepted");
}

void test_concurrent_puts_and_pagination(dkv::Client& kv) {
  std::vector<std::future<dkv::Written>> puts;
  for (int n = 0; n < 1500; ++n)
    puts.push_back(kv.put_async("many/" + std::to_string(n), std::to_string(n)));
  std::vector<dkv::Written> written;
  for (auto& put : puts) written.push_back(put.get());
  const auto listing = kv.list(dkv::prefix("many/"), {.page_size = 400});
  for (const auto& item : listing.items)
    check(written.at(std::stoi(item.value)).mod_revision == item.mod_revision,
          "puts that share a message return their own revisions");
  bool sorted = listing.items.size() == 1500;
  for (std::size_t index = 1; index < listing.items.size(); ++index)
    sorted = sorted && listing.items[index - 1].key < listing.items[index].key;
  check(sorted, "four pages, each key once and in order");
  const auto names =
      kv.list({.start = "many/1", .end = "many/2"}, {.serializable = true, .keys_only = true});
  check(!names.items.empty() && names.items[0].value.empty(), "keys only");
}

void test_unreachable_cluster() {
  auto unreachable = options();
  unreachable.endpoints = {"127.0.0.1:1"};
  dkv::Client kv(unreachable);
  std::string message;
  try {
    kv.put("k", "v", {.timeout = dkv::Milliseconds(200)});
  } catch (const dkv::Rejected& error) {
    message = error.what();
  }
  check(message.contains("127.0.0.1:1: cannot connect"),
        "the error names the unreachable endpoint");
}

void test_bundles() {
  const std::string bundle = std::getenv("DKV_BUNDLE");
  const std::string without_endpoints = std::getenv("DKV_WRITER_BUNDLE");
  check(dkv::Client({.bundle = bundle}).put("bundled", "v").mod_revision > 0,
        "a bundle is enough to connect");
  dkv::Client overridden({.endpoints = {"127.0.0.1:1"}, .bundle = bundle});
  check(error_code_of<dkv::Rejected>(
            [&] { overridden.get("k", {.timeout = dkv::Milliseconds(500)}); }) == "timeout",
        "explicit endpoints override the bundle");
  check(error_message_of<dkv::Rejected>([&] {
          dkv::Client({.bundle = without_endpoints});
        }).contains("has no endpoints"),
        "a bundle without endpoints is rejected");
  check(error_code_of<dkv::Rejected>([&] { dkv::Client({.key = "k", .bundle = bundle}); }) ==
            "bad_request",
        "a bundle cannot be combined with a key");
}

void test_permissions(dkv::Client& admin) {
  const dkv::Options writer{.endpoints = options().endpoints,
                            .bundle = std::getenv("DKV_WRITER_BUNDLE")};
  dkv::Client kv(writer);
  admin.call("access_role_grant", {dkv::Text{"@app"}, "app/", "app0", true});
  check(kv.put("app/k", "v").mod_revision > 0, "a write within the grant");
  check(error_code_of<dkv::Rejected>([&] { kv.put("k", "v"); }) == "denied",
        "a write without a grant");
  check(error_code_of<dkv::Rejected>([&] { kv.get("k"); }) == "denied", "a read without a grant");
  const std::int64_t now = std::time(nullptr);
  admin.call("access_revoke", {dkv::Text{"app"}, (now + 1) * 1000, now + 3600});
  dkv::Client new_client(writer);
  for (auto* client : {&kv, &new_client}) {
    check(error_code_of<dkv::Error>([&] { client->put("app/k", "v"); }) == "denied",
          "a revoked key cannot write");
    check(error_code_of<dkv::Rejected>([&] { client->get("app/k"); }) == "denied",
          "a revoked key cannot read");
  }
}

void test_fork() {
  auto kv = std::make_unique<dkv::Client>(options());
  kv->put("k", "v");
  if (const auto child = fork()) {
    int status = 1;
    check(waitpid(child, &status, 0) == child && status == 0,
          "calls fail in a forked child, which exits cleanly");
    check(kv->get("k").has_value(), "the parent's client still works");
  } else {
    const auto code = error_code_of<dkv::Rejected>([&] { kv->get("k"); });
    kv.reset();
    _exit(code == "connection_lost" ? 0 : 1);
  }
}

}  // namespace

int main() {
  dkv::Client kv(options());
  test_put_get_delete(kv);
  test_generic_call(kv);
  test_unbatchable_writes(kv);
  test_long_poll(kv);
  test_size_limits(kv);
  test_concurrent_puts_and_pagination(kv);
  test_unreachable_cluster();
  test_bundles();
  test_permissions(kv);
  test_fork();
  return report_results();
}
