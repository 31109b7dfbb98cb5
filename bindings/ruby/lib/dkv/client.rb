# frozen_string_literal: true

require_relative "credential_source"
require_relative "engine"
require_relative "lock"
require_relative "transaction"
require_relative "watch"

module Dkv
  # The client: what a program calls.
  #
  # One thread of its own has all the sockets. All methods may be called from any thread. What is
  # started at the same time travels in one message. Sessions, retries, certificates and finding the
  # leader are the thread's affair; an application sees results, or one of two kinds of error:
  # Rejected (it did not happen) and Uncertain (it may have).
  #
  # `timeout` is in seconds, retries included. A read sees every write that was acknowledged before;
  # with `serializable: true`, what the asked node has. Keys and values are bytes.
  class Client
    ADDRESS = /\A[^\s@]+:\d+\z/
    KINDS = Hash.new(:once).merge!(
      %w[put delete delete_range compact txn add copy grant revoke].to_h { |it| [it, :write] },
      %w[grant remove forget require revoke].to_h { |it| ["access_#{it}", :write] },
      %w[get list hash snapshot space members status tail member_list].to_h { |it| [it, :read] },
      %w[read watch history leases renew access].to_h { |it| [it, :read] }
    ).freeze

    # The seconds that a call may take if it names no `timeout`.
    attr_reader :timeout

    # Makes a client, yields it, and closes it.
    def self.open(...)
      client = new(...)
      yield client
    ensure
      client&.close
    end

    # `bundle`: the path or the text of a bundle (NAME.dkvkey). Or `trust`, `certificate` and `key`:
    # the paths of three files. Files are read again when a node refuses their old content.
    # All nil: a cluster without encryption. `passphrase`: of a locked key.
    # `endpoints`: an Array of "host:port", of one node at least; the others are learned. By default
    # those of the bundle. Raises Rejected (code `credentials` or `bad_request`); waits for nothing.
    def initialize(endpoints = nil, bundle: nil, trust: nil, certificate: nil, key: nil,
                   passphrase: nil, timeout: 5.0)
      own = credentials(bundle, { trust: trust, certificate: certificate, key: key }, passphrase)
      endpoints = Array(endpoints)
      endpoints = own.current.endpoints if endpoints.empty? && bundle
      if endpoints.empty?
        refuse("#{"The bundle has no endpoints. " if bundle}Name at least one node, as host:port.")
      end
      bad = endpoints.find { |it| !ADDRESS.match?(it) }
      host = bad && Redaction.redact(bad.to_s[/[^:]*/]) # a password may follow the colon
      refuse("The endpoint that begins with '#{host}' is not host:port.") if bad
      @timeout = timeout
      @leases = Leases.new
      @engine = Engine.new(endpoints, own)
    end

    # Waits for revokes that are under way, ends every other call, and closes the session: 1.5 s at
    # most. Leases and locks that are still held are lost, and expire after their TTL.
    def close
      @leases.close unless @engine.forked?
    ensure
      @engine.stop
    end

    def inspect = "#<#{self.class}>" # without its secret key

    # The result of any operation of the protocol, also of one that this library does not know:
    # `call("delete_range", "a/".b, "a0".b)`. Bytes are binary strings, text is not.
    #
    # `kind` says what is done if an answer is lost. A :read is sent again. So is a :write: it has a
    # number in the session, and is executed once. What is :once is not, so it is Uncertain then. By
    # default an operation has the kind that it has in the protocol; an unknown one is :once.
    def call(...) = call_async(...).value

    # The key's new revision. `expected`: only if the key is at this revision; 0: only if it is
    # absent; else ConditionFailed. `lease`: a Lease or its id, at whose end the key is deleted. A put
    # without one takes the key from its lease, unless `keep_lease`. Other options as of #call.
    def put(key, value, **options) = put_async(key, value, **options).value

    # The revision of this delete; 0 if the key was absent. `expected` and options as of #put.
    def delete(key, **options) = delete_async(key, **options).value

    # An Item, or nil if the key is absent. `revision`: as of then; may raise Compacted.
    def get(key, **options) = get_async(key, **options).value

    # Yields a Transaction to be filled, executes it once, and returns its Outcome. If one operation
    # is refused, nothing changes, and `failure.at` of the error says which. Options as of #call.
    def transaction(...) = transaction_async(...).value

    # The same, without waiting: each gives a Future. At most 4,096 may be outstanding; beyond it is
    # Rejected with code `busy`. What is started together is executed in any order. A block makes
    # the value from an Answer, which has the `result`, its `revision` and more. `to`: the node to
    # ask if it can be, which is `from` of an Answer.
    def call_async(name, *arguments, kind: KINDS[name.to_s], timeout: nil, to: nil, &convert)
      @engine.start(name, arguments, kind, timeout || @timeout, to: to, &convert)
    end

    def put_async(key, value, expected: nil, lease: nil, keep_lease: nil, **options)
      leasing = [lease&.to_int, keep_lease] if lease || keep_lease
      call_async("put", key.b, value.b, expected, *leasing, **options)
    end

    def delete_async(key, expected: nil, **options)
      call_async("delete", key.b, expected, **options)
    end

    def get_async(key, serializable: false, revision: nil, **options)
      call_async("get", key.b, serializable, *revision, **options) do |answer|
        answer.result && Item.of([key.b, *answer.result])
      end
    end

    def transaction_async(**options, &build)
      built = Transaction.new(&build)
      call_async(built.writes? ? "txn" : "read", built.body, **options) do |answer|
        built.outcome(answer.result)
      end
    end

    # The Items of a range in the order of their keys, all of one revision, held in memory. The
    # range is `prefix`, or `start` (which is in it) and `end` (which is not), or every key. `page`:
    # how many are asked for at a time, 1 to 10,000. `timeout`: for all pages together.
    # `revision`: as of then. `token`: the keys after a Page of the same range.
    def list(prefix: "", start: prefix, end: Wire.after(prefix), page: 1000, keys_only: false,
             serializable: false, revision: 0, token: "".b, timeout: nil)
      range = [start.b, binding.local_variable_get(:end).b, page]
      give_up = Engine.now + (timeout || @timeout)
      items = []
      from = nil
      loop do
        answer = call_async("list", *range, token, revision, keys_only, false, serializable, true,
                            timeout: give_up - Engine.now, to: from, &:itself).value
        page_items, _count, token = answer.result
        items.concat(page_items.map { |it| Item.of(it) })
        return items if token.empty?

        from = answer.from # which has all that the token needs
      end
    end

    # Follows the changes of one `key`, or of all keys with a `prefix`. With a block it yields each
    # Event until `break`; without one it returns a Watch, which the caller closes.
    #
    # It begins now; or `after:` a revision; or, with `initial: true`, with an event for each
    # present key. `previous: true` gives each event the Item that it replaced. Raises Unavailable
    # if it is to begin now and no node answers, and otherwise as Watch#pop does.
    def watch(key = nil, prefix: nil, **options, &block)
      raise ArgumentError, "watch either a key or a `prefix:`" if key.nil? == prefix.nil?

      watch = Watch.new(self, @engine, key ? key.b : Dkv.prefix(prefix), **options)
      block ? watch.each(&block) : watch
    ensure
      watch&.close if block
    end

    # Grants a Lease of `ttl` seconds that renews itself. With a block it yields the lease, revokes
    # it however the block ends, and returns the block's value. Without one it returns the lease,
    # which the caller revokes. Raises Rejected or Uncertain.
    def lease(ttl: 10)
      lease = Lease.new(self, @engine, @leases, ttl)
      begin
        lease.grant
        block_given? ? yield(lease) : kept = lease
      ensure
        lease.revoke unless kept
      end
    ensure
      lease&.start_revoking unless kept # an interrupt can also end an `ensure`
    end

    # Waits for the lock `name`, which waiters get in the order in which they came. With a block it
    # yields the Lock, releases it however the block ends, and returns the block's value. Without
    # one it returns the lock, which the caller releases. A lock is not reentrant.
    #
    # `ttl`: the seconds after which the lock of a dead holder is free. `value`: what #holder shows.
    # After `timeout` seconds (nil: never) it raises LockTimeout; calls that are under way end
    # first. It waits out outages, unless this client has never reached a node: then it raises
    # Unavailable.
    def lock(name, **options, &block)
      contend(name, **options, refused: -> { raise LockTimeout, still_taken(name) }, &block)
    end

    # As #lock, but it returns nil at once, and does not yield, if somebody has the lock.
    def try_lock(name, **options, &block)
      contend(name, **options, timeout: 0, refused: -> {}, &block) unless holder(name)
    end

    # The Item of the lock's holder, with its `value`, and its token as `created`; nil if the lock
    # is free.
    def holder(name) = LockQueue.new(self, name).first

    # What the node that answers knows of itself: the maps `node`, `gateway`, `consensus`, `log` and
    # `machine`.
    def status(**options) = call("status", **options)

    private

    # Each attempt has a new lease. `lease` is set before anything is sent, so that wherever an
    # interrupt comes, `ensure` knows what to revoke.
    def contend(name, refused:, ttl: 10, value: "", timeout: nil)
      queue = LockQueue.new(self, name)
      deadline = Deadline.new(timeout)
      begin
        lease = Lease.new(self, @engine, @leases, ttl)
        lock = Lock.new(self, queue, lease)
        return block_given? ? yield(lock) : kept = lock if taken?(lock, value, deadline)
      ensure
        lease&.revoke unless kept
      end until deadline.passed?
      refused.call
    ensure
      lease&.start_revoking unless kept # an interrupt can also end an `ensure`
    end

    def taken?(lock, value, deadline)
      lock.take(value, deadline)
    rescue Error => e
      raise unless e.is_a?(LeaseLost) || e.is_a?(Uncertain) || @engine.outage?(e)

      sleep Engine::RETRY
      false
    end

    def still_taken(name)
      Failure.of("lock_timeout", "The lock #{name.inspect} was not free in time. Wait longer.")
    end

    def refuse(words) = raise(Rejected, Failure.of("bad_request", words))

    def credentials(bundle, files, passphrase)
      return bundle && CredentialSource.bundle(bundle, passphrase) if files.values.none?

      refuse("Give either a bundle, or trust, certificate and key.") if bundle
      refuse("Give all of trust, certificate and key, or none of them.") unless files.values.all?
      CredentialSource.files(files, passphrase)
    end
  end
end
