// A lease: its keys last while this object does, and its program reaches the cluster.
#pragma once

#include <future>
#include <memory>
#include <stop_token>

#include "dkv/txn.hpp"

namespace dkv {

class Renewal;

// Made by `Client::lease`. The client's thread renews it. It is lost when 90 % of the TTL have
// passed since the client sent the last renewal that was confirmed, which is before the cluster
// lets it expire; when somebody revokes it; or when the client is destroyed. Then it stays lost.
//
// Any thread may call its methods. One that was moved from is not held, nor is one in a forked
// child.
class Lease {
 public:
  Lease(Lease&&) noexcept = default;
  Lease& operator=(Lease&& other) noexcept;  // revokes the one that it replaces
  ~Lease() { revoke(); }

  // For `PutOptions::lease` and `Do::put`. Throws LeaseLost if it was moved from.
  std::int64_t id() const;
  // For so long it certainly does not expire; 0 if it is not held.
  Milliseconds left() const noexcept;
  bool held() const noexcept { return left().count() > 0; }
  // Throws LeaseLost unless it is held.
  void check() const;

  // Becomes ready, with the reason in words, when it is lost or revoked.
  std::shared_future<std::string> lost() const;
  // The same as a request to stop. A std::stop_callback on it may run on the client's thread: it
  // must be quick, and must neither call nor destroy the client.
  std::stop_token stop_token() const;

  // Ends the lease and deletes its keys. Waits for the cluster's answer up to the client's timeout,
  // half a second if it was lost. False: none came, and the keys may stay for a TTL.
  bool revoke() noexcept;

 private:
  friend class Client;
  explicit Lease(std::shared_ptr<Renewal> renewal) : renewal_(std::move(renewal)) {}
  Renewal& renewal() const;

  std::shared_ptr<Renewal> renewal_;
};

}  // namespace dkv
