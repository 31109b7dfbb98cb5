# frozen_string_literal: true

require_relative "credential_source"
require_relative "engine"
require_relative "lock"
require_relative "transaction"
require_relative "watch"

module Dkv
  # A thread-safe client for one cluster.
  #
  # A background thread owns all sockets, batches concurrent calls, and handles sessions, retries,
  # authentication and leader discovery.
  #
  # Any request raises {Rejected} if it was definitely not applied. A write raises {Uncertain} if
  # its outcome is unknown. Timeouts are in seconds and include retries. Reads are linearizable by
  # default. Keys and values are binary strings, and passing another type raises TypeError.
  class Client
    ADDRESS = /\A[^\s@]+:\d+\z/
    KINDS = Hash.new(:once).merge!(
      %w[put delete delete_range compact txn add copy].to_h { |it| [it, :write] },
      %w[lease_grant lease_revoke].to_h { |it| [it, :write] },
      %w[user_add user_delete password assign unassign role_add role_delete role_grant role_remove
         auth revoke unrevoke reset].to_h { |it| ["access_#{it}", :write] },
      %w[get list hash snapshot space members status tail member_list].to_h { |it| [it, :read] },
      %w[read_txn watch history leases lease_renew access].to_h { |it| [it, :read] }
    ).freeze

    # The default of `expected:`, which tells a write without a condition from an accidental nil.
    OMITTED = Object.new.freeze
    private_constant :OMITTED

    # @return [Numeric] the default timeout of calls, in seconds
    attr_reader :timeout

    # Creates a client with the arguments of {#initialize}, and closes it after the block.
    # @yieldparam client [Client]
    # @return [Object] the block's value
    def self.open(...)
      client = new(...)
      yield client
    ensure
      client&.close
    end

    # Creates a client without waiting for a connection.
    #
    # Pass a bundle, or all three files, or `insecure: true`. The files are reloaded when they
    # change.
    # @param endpoints [Array<String>, nil] "host:port" of at least one node; defaults to the
    #   bundle's
    # @param bundle [String, nil] the path or the text of a bundle (NAME.dkvkey)
    # @param trust [String, nil] the path of the trust file
    # @param certificate [String, nil] the path of the client certificate
    # @param key [String, nil] the path of the secret key
    # @param passphrase [String, nil] decrypts an encrypted key
    # @param insecure [Boolean] connect without credentials or encryption, to a cluster that runs
    #   with `--insecure`
    # @param timeout [Numeric] the default timeout of calls
    # @raise [Rejected] with code `credentials` or `bad_request` if the arguments are missing or
    #   invalid
    def initialize(endpoints = nil, bundle: nil, trust: nil, certificate: nil, key: nil,
                   passphrase: nil, insecure: false, timeout: 5.0)
      bundle = presence(bundle)
      files = { trust: presence(trust), certificate: presence(certificate), key: presence(key) }
      source = credentials(bundle, files, passphrase, insecure)
      endpoints = Array(endpoints)
      endpoints = source.current.endpoints if endpoints.empty? && bundle
      if endpoints.empty?
        problem = bundle ? "the bundle has no endpoints" : "no endpoints specified"
        reject("#{problem}; pass the address of at least one node as host:port")
      end
      bad = endpoints.find { |it| !ADDRESS.match?(it) }
      host = bad && Redaction.redact(bad.to_s[/[^:]*/]) # a password may follow the colon
      reject("invalid endpoint starting with '#{host}': expected host:port") if bad
      @timeout = timeout
      @leases = LeaseRegistry.new
      @engine = Engine.new(endpoints, source)
    end

    # Completes pending revocations, fails all other calls and closes the session, within 1.5 s.
    # Leases and locks that are still held are lost, and expire after their TTL.
    # @return [void]
    def close
      @leases.close unless @engine.forked?
    ensure
      @engine.stop
    end

    def inspect = "#<#{self.class}>" # The default implementation would print the secret key.

    # Executes any protocol operation, for example `call("delete_range", "a/".b, "a0".b)`. Takes the
    # arguments of {#call_async}.
    # @return [Object] the operation's result, as described in docs/protocol.md
    def call(...) = call_async(...).value

    # Writes a key. Also accepts the options of {#call_async}.
    # @param key [String]
    # @param value [String]
    # @option options [Integer] :expected write only if the key is at this revision (0: does not
    #   exist)
    # @option options [Lease, Integer] :lease the lease to attach the key to
    # @option options [Boolean] :ignore_lease keep the key's current lease instead of detaching it
    # @return [Written] the key's new `mod_revision`
    # @raise [ConditionFailed] if the key is not at the expected revision
    def put(key, value, **options) = put_async(key, value, **options).value

    # Deletes a key. Also accepts the options of {#call_async}.
    # @param key [String]
    # @option options [Integer] :expected delete only if the key is at this revision
    # @return [Deleted, nil] nil if the key did not exist
    # @raise [ConditionFailed] if the key is not at the expected revision
    def delete(key, **options) = delete_async(key, **options).value

    # Reads a key. Also accepts the options of {#call_async}.
    # @param key [String]
    # @option options [Boolean] :serializable read the node's local state, which may be stale
    # @option options [Integer] :revision read at this revision instead of the latest
    # @return [Item, nil] nil if the key does not exist
    # @raise [Compacted] if the revision has been compacted
    def get(key, **options) = get_async(key, **options).value

    # Builds a transaction and executes it atomically. Accepts the options of {#call_async}.
    # @option options [Boolean] :outcome return an {Outcome}, whichever branch is executed. A
    #   transaction with an `else` branch needs this.
    # @yieldparam transaction [Transaction] the transaction to fill in
    # @return [Committed, nil, Outcome] nil if a comparison failed, unless `outcome` is set
    # @raise [Rejected] if an operation fails; `failure.txn_index` is its index, and nothing
    #   is applied
    def transaction(...) = transaction_async(...).value

    # Starts any protocol operation without waiting. Concurrent calls may execute in any order.
    # Beyond 4,096 outstanding calls, the future fails with code `busy`.
    # @param name [String] the operation's name, which may be newer than this library
    # @param arguments [Array] binary strings are sent as bytes, and other strings as text
    # @param kind [Symbol] what to do if a response is lost: a :read is retried, a :write is retried
    #   and deduplicated by the session, and :once raises Uncertain. Unknown operations default to
    #   :once.
    # @param timeout [Numeric, nil] defaults to the client's timeout
    # @param to [Object, nil] the preferred node, taken from {Response#from}
    # @yieldparam response [Response] an optional block converts it to the future's value
    # @return [Future]
    def call_async(name, *arguments, kind: KINDS[name.to_s], timeout: nil, to: nil, &convert)
      if name.to_s == "delete_range" && arguments[1].nil?
        reject('`delete_range` needs its end; pass "".b to delete all keys from the start onwards')
      end
      @engine.start(name, arguments, kind, timeout || @timeout, to: to, &convert)
    end

    # Like {#put}, but returns a {Future}.
    def put_async(key, value, expected: OMITTED, lease: nil, ignore_lease: nil, **options)
      expected = check_expected(expected)
      lease_arguments = [lease&.to_int, ignore_lease] if lease || ignore_lease
      key = Wire.bytes(key, "key")
      value = Wire.bytes(value, "value")
      call_async("put", key, value, expected, *lease_arguments, **options) do |response|
        Written.new(response.result)
      end
    end

    # Like {#delete}, but returns a {Future}.
    def delete_async(key, expected: OMITTED, **options)
      expected = check_expected(expected)
      call_async("delete", Wire.bytes(key, "key"), expected, **options) do |response|
        Deleted.new(1, response.result) unless response.result.zero?
      end
    end

    # Like {#get}, but returns a {Future}.
    def get_async(key, serializable: false, revision: nil, **options)
      key = Wire.bytes(key, "key")
      call_async("get", key, serializable, *revision, **options) do |response|
        response.result && Item.of([key.dup, *response.result])
      end
    end

    # Like {#transaction}, but returns a {Future}.
    def transaction_async(outcome: false, **options, &build)
      built = Transaction.new(&build)
      # Only nil can be false in Ruby, and nil has no room for the results of `else`.
      unless outcome || built.else.operations.empty?
        raise ArgumentError, "a transaction with an `else` branch needs `outcome: true`; check " \
                             "`succeeded?` on its result"
      end

      call_async(built.writes? ? "txn" : "read_txn", built.body, **options) do |response|
        executed = built.outcome(response.result)
        next executed if outcome

        Committed.new(executed.results, executed.store_revision) if executed.succeeded?
      end
    end

    # Reads a range of keys into memory, at a single revision. The default range is all keys.
    # @param prefix [String] selects the keys with this prefix
    # @param start [String] the inclusive lower bound, instead of a prefix
    # @param end [String] the exclusive upper bound; empty for none
    # @param page_size [Integer] keys per request, from 1 to 10,000
    # @param keys_only [Boolean] omit the values
    # @param serializable [Boolean] read the node's local state, which may be stale
    # @param revision [Integer] the revision to read at; 0 for the latest
    # @param token [String] continue after a {Page} of the same range
    # @param timeout [Numeric, nil] the timeout for each page
    # @return [Array<Item>] sorted by key
    # @raise [Compacted] if the revision is compacted before the last page is read
    def list(prefix: "", start: Wire.bytes(prefix, "prefix"), end: Wire.prefix_end(prefix),
             page_size: 1000, keys_only: false, serializable: false, revision: 0, token: "".b,
             timeout: nil)
      stop = binding.local_variable_get(:end)
      range = [Wire.bytes(start, "start"), Wire.bytes(stop, "end"), page_size]
      items = []
      from = nil
      loop do
        response = call_async("list", *range, token, revision, keys_only, false, serializable, true,
                              timeout: timeout, to: from, &:itself).value
        page_items, _count, token = response.result
        items.concat(page_items.map { |it| Item.of(it) })
        return items if token.empty?

        # Stick to this node, because another may not have reached the token's revision yet.
        from = response.from
      end
    end

    # Watches one key or a prefix, by default from the current revision.
    # @param key [String, nil]
    # @param prefix [String, nil]
    # @option options [Integer] :after start after this revision
    # @option options [Boolean] :initial start with an event for each existing key
    # @option options [Boolean] :prev_kv include the replaced item in each event
    # @yieldparam event [Event] each change, until the block breaks
    # @return [Watch] without a block, a watch that the caller must close
    # @raise [Compacted] if the changes since `after:` have been compacted
    # @raise [Unavailable] if no node responds when the watch starts; see also {Watch#pop}
    def watch(key = nil, prefix: nil, **options, &block)
      raise ArgumentError, "specify exactly one of `key` and `prefix:`" if key.nil? == prefix.nil?

      keys = key.nil? ? Dkv.prefix(prefix) : Wire.bytes(key, "key")
      watch = Watch.new(self, @engine, keys, **options)
      block ? watch.each(&block) : watch
    ensure
      watch&.close if block
    end

    # Grants a lease and keeps it alive in the background.
    # @param ttl [Numeric] the time to live, in seconds
    # @yieldparam lease [Lease] revoked when the block exits, for any reason
    # @return [Object, Lease] the block's value, or without a block a lease that the caller must
    #   revoke
    def lease(ttl: 10)
      lease = Lease.new(self, @engine, @leases, ttl)
      begin
        lease.grant
        block_given? ? yield(lease) : caller_owned = lease
      ensure
        lease.revoke unless caller_owned
      end
    ensure
      lease&.start_revoking unless caller_owned # An interrupt can also abort the inner `ensure`.
    end

    # Holds a lock for a block. Waits for it first, retrying during outages. Locks are FIFO and not
    # reentrant.
    # @param name [String]
    # @option options [Numeric] :ttl (10) how many seconds the lock stays held after its holder dies
    # @option options [String] :value ("") the value that {#holder} reports
    # @option options [Numeric, nil] :timeout (nil) the maximum wait; a request in flight can extend
    #   it
    # @yieldparam lock [LockGuard] released when the block exits, for any reason
    # @return [Object] the block's value
    # @raise [LockTimeout] if the lock is not acquired in time
    # @raise [Unavailable] if this client has never reached a node
    def lock(name, **options, &block)
      raise ArgumentError, "`lock` needs a block; use `acquire` to do without one" unless block

      on_timeout = -> { raise LockTimeout, lock_timeout_failure(name, options[:timeout]) }
      acquire_lock(name, **options, on_timeout: on_timeout, &block)
    end

    # Like {#lock}, but returns nil without yielding after the timeout, and the block is optional.
    # @return [Object, LockGuard, nil] the block's value, or without a block a guard that the caller
    #   must release
    def acquire(name, **options, &block) = acquire_lock(name, **options, on_timeout: -> {}, &block)

    # Like {#acquire}, but returns nil at once if the lock is already held.
    def try_acquire(name, value: "", **options, &block)
      value = Wire.bytes(value, "value")
      acquire(name, **options, value: value, timeout: 0, &block) unless holder(name)
    end

    # Looks up the current holder of a lock.
    # @param name [String]
    # @return [Item, nil] the holder's item, whose `create_revision` is the fencing token; nil if
    #   the lock is free
    def holder(name) = LockQueue.new(self, name).first

    # Requests one node's status. Accepts the options of {#call_async}.
    # @return [Hash] the sections "node", "gateway", "consensus", "log" and "state_machine"
    def status(**options) = call("status", **options)

    private

    # Each attempt uses a new lease. `lease` is assigned before any request is sent, so that
    # `ensure` can revoke it wherever an interrupt occurs.
    def acquire_lock(name, on_timeout:, ttl: 10, value: "", timeout: nil)
      queue = LockQueue.new(self, name)
      value = Wire.bytes(value, "value")
      deadline = Deadline.new(timeout)
      retry_log = RetryLog.new("acquire lock #{name.inspect}")
      begin
        lease = Lease.new(self, @engine, @leases, ttl)
        lock = LockGuard.new(self, queue, lease)
        acquired = contend(lock, value, deadline, retry_log)
        return block_given? ? yield(lock) : caller_owned = lock if acquired
      ensure
        lease&.revoke unless caller_owned
      end until deadline.passed?
      on_timeout.call
    ensure
      lease&.start_revoking unless caller_owned # An interrupt can also abort the inner `ensure`.
    end

    def contend(lock, value, deadline, retry_log)
      lock.acquire(value, deadline, retry_log)
    rescue Error => e
      raise unless e.is_a?(LeaseLost) || e.is_a?(Uncertain) || @engine.outage?(e)

      retry_log.record_failure(e)
      sleep Engine::RETRY_DELAY
      false
    end

    def lock_timeout_failure(name, timeout)
      Failure.of("lock_timeout", "timed out after #{timeout}s waiting for lock #{name.inspect}")
    end

    def reject(message) = raise(Rejected, Failure.of("bad_request", message))

    # An empty string usually comes from a variable that is not set.
    def presence(argument) = (argument unless argument.to_s.empty?)

    # Returns the revision, or nil if there is no condition.
    def check_expected(expected)
      return if expected.equal?(OMITTED)
      return expected if expected.is_a?(Integer)

      raise TypeError, "`expected:` must be an Integer, not #{expected.class}; pass the " \
                       "`mod_revision` of a result, pass 0 if the key must not exist, or omit " \
                       "`expected:` to check nothing"
    end

    # Returns nil only if `insecure` is true. A string such as "0" must not count as true.
    def credentials(bundle, files, passphrase, insecure)
      reject("`insecure` must be true or false") unless [true, false, nil].include?(insecure)
      if bundle.nil? && files.values.none?
        return if insecure

        reject("missing or empty credentials; pass either `bundle`, or all of `trust`, " \
               "`certificate` and `key`. For a cluster that runs with --insecure, pass " \
               "`insecure: true`")
      end
      if insecure
        reject("`insecure` cannot be combined with `bundle`, `trust`, `certificate` or `key`")
      end
      return CredentialSource.bundle(bundle, passphrase) if files.values.none?

      reject("`bundle` cannot be combined with `trust`, `certificate` or `key`") if bundle
      unless files.values.all?
        reject("incomplete credentials; pass all of `trust`, `certificate` and `key`")
      end
      CredentialSource.files(files, passphrase)
    end
  end
end
