# frozen_string_literal: true

require_relative "credentials"
require_relative "engine"
require_relative "future"

module Dkv
  Item = Struct.new(:key, :value, :key_revision, :created, :version, :author, :wall)

  # The client: what a program calls.
  #
  # It owns one thread, which owns every socket. All methods may be called from any thread. What is
  # started at the same time travels in one message. Sessions, retries, certificates and finding the
  # leader are the thread's affair; an application sees results, or one of two kinds of error:
  # Rejected (it did not happen) and Uncertain (it may have).
  #
  # `timeout` is in seconds, retries included. A read sees every write that was acknowledged before;
  # with `serializable: true`, what the asked node has. Keys and values are bytes.
  class Client
    ADDRESS = /\A.+:\d+\z/
    KINDS = Hash.new(:once).merge!(
      %w[put delete delete_range compact txn add copy grant revoke].to_h { |it| [it, :write] },
      %w[grant remove forget require revoke].to_h { |it| ["access_#{it}", :write] },
      %w[get list hash snapshot space members status tail member_list].to_h { |it| [it, :read] },
      %w[read watch history leases renew access].to_h { |it| [it, :read] }
    ).freeze

    # Makes a client, yields it, and closes it.
    def self.open(...)
      client = new(...)
      yield client
    ensure
      client&.close
    end

    # `bundle`: the path of a bundle (NAME.dkvkey). Or `trust`, `certificate` and `key`: the paths
    # of three files. All nil: a cluster without encryption. `passphrase`: of a locked key.
    # `endpoints`: an Array of "host:port", of one node at least; the others are learned. By default
    # those of the bundle. Raises Rejected (code `credentials` or `bad_request`); waits for nothing.
    def initialize(endpoints = nil, bundle: nil, trust: nil, certificate: nil, key: nil,
                   passphrase: nil, timeout: 5.0)
      own = credentials(bundle, { trust: trust, certificate: certificate, key: key }, passphrase)
      endpoints = Array(endpoints)
      endpoints = own.endpoints if endpoints.empty? && bundle
      if endpoints.empty?
        refuse("#{"#{bundle} has no endpoints. " if bundle}Name at least one node, as host:port.")
      end
      bad = endpoints.find { |it| !ADDRESS.match?(it) }
      refuse("'#{bad}' is no address. Write host:port.") if bad
      @timeout = timeout
      @engine = Engine.new(endpoints, own)
    end

    # Ends every call that is under way, and closes the session (half a second at most).
    def close = @engine.stop

    # The result of any operation of the protocol, also of one that this library does not know:
    # `call("delete_range", "a/".b, "a0".b)`. Bytes are binary strings, text is not.
    #
    # `kind` says what is done if an answer is lost. A :read is sent again. So is a :write: it has a
    # number in the session, and is executed once. What is :once is not, so it is Uncertain then. By
    # default an operation has the kind that it has in the protocol; an unknown one is :once.
    def call(...) = call_async(...).value

    # The key's new revision. `expected`: only if the key is at this revision; 0: only if it is
    # absent; else ConditionFailed. Options as of #call.
    def put(key, value, **options) = put_async(key, value, **options).value

    # The revision of this delete; 0 if the key was absent. `expected` and options as of #put.
    def delete(key, **options) = delete_async(key, **options).value

    # An Item, or nil if the key is absent.
    def get(key, **options) = get_async(key, **options).value

    # The same, without waiting: each gives a Future. At most 4,096 may be outstanding; beyond it is
    # Rejected with code `busy`. What is started together is executed in any order. A block makes
    # the value from an Answer, which has the `result`, its `revision` and more. `to`: the node to
    # ask if it can be, which is `from` of an Answer.
    def call_async(name, *arguments, kind: KINDS[name.to_s], timeout: nil, to: nil, &convert)
      future = Future.new(&convert)
      done = future.method(:settle)
      @engine.submit(Call.of(name, arguments, kind, timeout || @timeout, to, &done))
      future
    end

    def put_async(key, value, expected: nil, **options)
      call_async("put", key.b, value.b, expected, **options)
    end

    def delete_async(key, expected: nil, **options)
      call_async("delete", key.b, expected, **options)
    end

    def get_async(key, serializable: false, **options)
      call_async("get", key.b, serializable, **options) do |answer|
        answer.result && Item.new(key.b, *answer.result.first(6))
      end
    end

    # The Items of a range in the order of their keys, all of one revision, held in memory. The
    # range is `prefix`, or `start` (which is in it) and `end` (which is not), or every key. `page`:
    # how many are asked for at a time, 1 to 10,000. `timeout`: for all pages together.
    def list(prefix: "", start: prefix, end: Wire.after(prefix), page: 1000, keys_only: false,
             serializable: false, timeout: nil)
      range = [start.b, binding.local_variable_get(:end).b, page]
      give_up = Engine.now + (timeout || @timeout)
      items = []
      token = "".b
      from = nil
      loop do
        answer = call_async("list", *range, token, 0, keys_only, false, serializable,
                            timeout: give_up - Engine.now, to: from, &:itself).value
        page_items, _count, token = answer.result
        items.concat(page_items.map { |it| Item.new(*it.first(5)) })
        return items if token.empty?

        from = answer.from # which has all that the token needs
      end
    end

    # What the node that answers knows of itself: the maps `node`, `gateway`, `consensus`, `log` and
    # `machine`.
    def status(**options) = call("status", **options)

    private

    def refuse(words) = raise(Rejected, Failure.of("bad_request", words))

    def credentials(bundle, files, passphrase)
      return bundle && Credentials.bundle(bundle, passphrase: passphrase) if files.values.none?

      refuse("Give either a bundle, or trust, certificate and key.") if bundle
      refuse("Give all of trust, certificate and key, or none of them.") unless files.values.all?
      Credentials.files(**files, passphrase: passphrase)
    end
  end
end
