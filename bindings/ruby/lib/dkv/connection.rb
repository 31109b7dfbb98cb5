# frozen_string_literal: true

require_relative "resolver"
require_relative "zeromq"

module Dkv
  # What a connection has shown of its node's liveness and leadership. A new connection resets it.
  #
  # - `term` is the Raft term in which the node last reported a leader.
  # - `replied_at` is when the node last sent anything.
  # - `deposed` is whether the node was replaced as the leader, and has sent nothing since.
  Liveness = Struct.new(:term, :replied_at, :deposed) do
    def self.unknown = new(0, 0, false)

    def record_reply(now)
      self.replied_at = now
      self.deposed = false
    end
  end

  # The exchange of certificates, which must succeed before a connection carries other requests.
  #
  # - `accepted` is whether each side has accepted the other's certificate.
  # - `request_id` is the ID of the `authenticate` request, once it has been sent.
  # - `retry_at` is when to repeat that request, unless it has succeeded.
  # - `error` is the Failure with which either side has rejected the other's certificate.
  Authentication = Struct.new(:accepted, :request_id, :retry_at, :error)

  # The connection to one node: a DEALER socket and its ZeroMQ monitor.
  #
  # The socket is replaced after every failure. If libzmq reconnected it, a request could reach a
  # node whose certificate was not verified. Times are seconds on the monotonic clock.
  class Connection
    UNREACHABLE = "cannot connect (check that the node is running and the address is correct)"
    NO_RESPONSE = "connected, but no response (the node may be overloaded, or the cluster may " \
                  "have lost quorum: check `dkvctl status`)"
    UNTRUSTED_SERVER = "handshake failed (the address may be a proxy or published port with no " \
                       "node behind it, or the node's server key is not in this client's trust " \
                       "file: check that the bundle or trust file is up to date, that the node " \
                       "and the client use the same CA, and that this is the client port)"
    NO_CREDENTIALS = "handshake failed (the address may be a proxy or published port with no " \
                     "node behind it, or the node requires a certificate, but this client is in " \
                     "insecure mode)"

    # libzmq monitor events. HANDSHAKE_FAILED is a mask of three events.
    CONNECTED = 0x0001
    CONNECT_RETRIED = 0x0004
    DISCONNECTED = 0x0200
    HANDSHAKE_SUCCEEDED = 0x1000
    HANDSHAKE_FAILED = 0x0800 | 0x2000 | 0x4000
    MONITORED_EVENTS =
      CONNECTED | CONNECT_RETRIED | DISCONNECTED | HANDSHAKE_SUCCEEDED | HANDSHAKE_FAILED

    CONNECT_TIMEOUT = 79 # A libzmq socket option.
    OPTIONS = {
      ZMQ::LINGER => 0, ZMQ::IMMEDIATE => 1, ZMQ::HANDSHAKE_IVL => 2000,
      ZMQ::HEARTBEAT_IVL => 1000, ZMQ::HEARTBEAT_TIMEOUT => 3000, ZMQ::HEARTBEAT_TTL => 3000,
      # In effect never. With -1, libzmq would not report running out of file descriptors.
      ZMQ::RECONNECT_IVL => 86_400_000, CONNECT_TIMEOUT => 2000
    }.freeze
    REOPEN_DELAY = 0.25..0.5 # seconds until the next socket

    attr_reader :address, :authentication, :server_key
    attr_accessor :name, :avoid_until, :liveness

    # `credentials`: a CredentialSource, or nil for a cluster without encryption. `poller`: where
    # the sockets are registered while they are open.
    def initialize(context, poller, address, credentials)
      @context = context
      @poller = poller
      @address = address
      @credentials = credentials
      @phase = :closed # or :connecting, :handshaking, :connected
      @resolver = Resolver.new(address)
      @failure_reason = @resolver.ip_literal? ? UNREACHABLE : "cannot resolve the host name"
      @open_at = 0
      @avoid_until = 0
      @liveness = Liveness.unknown
      @failed = false
      @failed_keys = [] # The server keys that have failed since the last backoff.
      reset_authentication
    end

    def connected? = @phase == :connected
    def ready? = connected? && authentication.accepted

    # Whether the connection is down because of a failure, rather than still being opened.
    def failed? = @failed

    def reset_authentication
      @authentication = Authentication.new(@credentials.nil?)
    end

    # Opens the socket if a reconnect is due, and processes monitor events. Returns whether the
    # connection went up or down. Yields after a failed handshake.
    def update(now, &on_failed_handshake)
      changed = false
      open(now) if @phase == :closed && now >= @open_at
      while @phase != :closed && (event = @monitor.read)
        changed |= handle_event(event.unpack1("S"), now, &on_failed_handshake)
      end
      changed
    end

    def send(frame) = ready? && send_unauthenticated(frame)
    def send_unauthenticated(frame) = connected? && @socket.write(frame)

    # Returns the next frame, or nil. Extra frames of a multipart message are dropped.
    def receive = @phase == :closed ? nil : @socket.read

    # Stop monitoring first: libzmq's I/O thread blocks forever if it sends an event to a closed
    # monitor.
    def close
      @socket&.stop_monitoring
      [@monitor, @socket].compact.each do |socket|
        @poller.delete(socket)
        socket.close
      end
      @socket = nil
      @monitor = nil
      @phase = :closed
      reset_authentication
    end

    # Explains why the node is not responding, for use in error messages.
    def describe_failure
      authentication.error&.message || "#{address}: #{connected? ? NO_RESPONSE : @failure_reason}"
    end

    private

    def open(now)
      return if @resolver.resolving?

      ip_address = @resolver.resolved_address
      return replace(now) unless ip_address

      connect("inproc://dkv-monitor-#{object_id}-#{now}", ip_address)
      [@socket, @monitor].each { |it| @poller.register_readable(it) }
      @phase = :connecting
    rescue SystemCallError
      replace(now)
      @failure_reason = "cannot open a socket (check the open file limit with `ulimit -n`)"
    end

    def connect(monitor_endpoint, ip_address)
      @socket = @context.socket(ZMQ::DEALER)
      ipv6 = ip_address.start_with?("[") ? 1 : 0
      OPTIONS.merge(curve_options, ZMQ::IPV6 => ipv6).each { |it| @socket.set(*it) }
      @socket.monitor(monitor_endpoint, MONITORED_EVENTS)
      @monitor = @context.socket(ZMQ::PAIR)
      @monitor.set(ZMQ::LINGER, 0)
      @monitor.connect(monitor_endpoint)
      @socket.connect("tcp://#{ip_address}")
    end

    # During key rotation the trust file lists two server keys, which are tried in turn. The one
    # that worked last comes first.
    def curve_options
      return {} unless @credentials

      @failed_keys.clear if untried_keys.empty?
      @server_key = untried_keys.first unless untried_keys.include?(@server_key)
      { ZMQ::CURVE_SERVERKEY => @server_key,
        ZMQ::CURVE_PUBLICKEY => @credentials.current.public_key,
        ZMQ::CURVE_SECRETKEY => @credentials.current.secret_key }
    end

    def untried_keys = @credentials ? @credentials.current.server_keys - @failed_keys : []

    # Returns whether the connection was made or lost.
    def handle_event(event, now, &on_failed_handshake)
      was_connected = connected?
      case event
      when CONNECTED then @phase = :handshaking
      when HANDSHAKE_SUCCEEDED then handle_handshake
      when CONNECT_RETRIED then handle_disconnect(now)
      else connected? ? handle_disconnect(now) : handle_failed_handshake(now, &on_failed_handshake)
      end
      was_connected != connected?
    end

    def handle_handshake
      @phase = :connected
      @failed = false
      @failed_keys.clear
    end

    def handle_disconnect(now)
      @failure_reason = UNREACHABLE
      replace(now)
    end

    def handle_failed_handshake(now)
      @failure_reason = @credentials ? UNTRUSTED_SERVER : NO_CREDENTIALS
      @failed_keys |= [@server_key]
      yield if block_given?
      untried_keys.empty? ? replace(now) : close
    end

    def replace(now)
      close
      @failed = true
      @resolver.start_lookup
      @open_at = now + rand(REOPEN_DELAY)
    end
  end
end
