# frozen_string_literal: true

require "ffi-rzmq"
require_relative "resolver"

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

  # The connection to one node: a DEALER socket and its ZeroMQ monitor.
  #
  # The socket is replaced after a failed handshake, because libzmq does not retry some of those and
  # cannot change a socket's key. Times are seconds on the monotonic clock.
  class Connection
    UNREACHABLE = "cannot connect (check that the node is running and the address is correct)"
    NO_RESPONSE = "connected, but no response (the node may be overloaded, or the cluster may " \
                  "have lost quorum: check `dkvctl status`)"
    UNTRUSTED_SERVER = "handshake failed (check that the bundle or trust file is up to date, " \
                       "that the node and the client use the same CA, and that this is the " \
                       "client port)"
    NO_CREDENTIALS = "handshake failed (this client has no credentials, so it can only connect " \
                     "to a node that runs with --insecure)"

    # libzmq monitor events. HANDSHAKE_FAILED is a mask of three events.
    CONNECTED = 0x0001
    CONNECT_RETRIED = 0x0004
    DISCONNECTED = 0x0200
    HANDSHAKE_SUCCEEDED = 0x1000
    HANDSHAKE_FAILED = 0x0800 | 0x2000 | 0x4000
    MONITORED_EVENTS =
      CONNECTED | CONNECT_RETRIED | DISCONNECTED | HANDSHAKE_SUCCEEDED | HANDSHAKE_FAILED

    OPTIONS = {
      ZMQ::LINGER => 0, ZMQ::IMMEDIATE => 1, ZMQ::HANDSHAKE_IVL => 2000,
      ZMQ::HEARTBEAT_IVL => 1000, ZMQ::HEARTBEAT_TIMEOUT => 3000, ZMQ::HEARTBEAT_TTL => 3000,
      ZMQ::RECONNECT_IVL => 50, ZMQ::RECONNECT_IVL_MAX => 1000
    }.freeze
    REOPEN_DELAY = 0.25..0.5 # seconds until the next socket

    attr_reader :address
    attr_accessor :name, :certificate_error, :presented_at, :avoid_until, :liveness

    # `credentials`: a CredentialSource, or nil for a cluster without encryption. `poller`: where
    # the sockets are registered while they are open.
    def initialize(context, poller, address, credentials)
      @context = context
      @poller = poller
      @address = address
      @credentials = credentials
      @phase = :closed # or :connecting, :handshaking, :ready
      @resolver = Resolver.new(address)
      @failure_reason = @resolver.ip_literal? ? UNREACHABLE : "cannot resolve the host name"
      @open_at = 0
      @presented_at = 0
      @avoid_until = 0
      @liveness = Liveness.unknown
      @server_key_index = 0
    end

    def ready? = @phase == :ready

    # Opens the socket if a reconnect is due, and processes monitor events. Returns whether the
    # connection went up or down. Yields after a failed handshake.
    def update(now, &on_failed_handshake)
      changed = false
      open(now) if @phase == :closed && now >= @open_at
      while @phase != :closed && (event = receive_from(@monitor))
        changed |= handle_event(event.unpack1("S"), now, &on_failed_handshake)
      end
      changed
    end

    def send(frame) = ready? && @socket.send_string(frame, ZMQ::DONTWAIT) != -1

    # Returns the next frame, or nil. Extra frames of a multipart message are dropped.
    def receive = @phase == :closed ? nil : receive_from(@socket)

    # Stop monitoring first: libzmq's I/O thread blocks forever if it sends an event to a closed
    # monitor.
    def close
      LibZMQ.zmq_socket_monitor(@socket.socket, nil, 0) if @socket
      [@monitor, @socket].compact.each do |socket|
        @poller.delete(socket)
        socket.close
      end
      @socket = nil
      @monitor = nil
      @phase = :closed
    end

    # Explains why the node is not responding, for use in error messages.
    def describe_failure = "#{address}: #{ready? ? NO_RESPONSE : @failure_reason}"

    private

    def open(now)
      return if @resolver.resolving?

      @open_at = now + REOPEN_DELAY.end
      ip_address = @resolver.resolved_address
      return @resolver.start_lookup unless ip_address

      connect("inproc://dkv-monitor-#{object_id}-#{now}", ip_address)
      [@socket, @monitor].each { |it| @poller.register_readable(it) }
      @phase = :connecting
    rescue ZMQ::ZeroMQError
      close
      @failure_reason = "cannot open a socket (check the open file limit with `ulimit -n`)"
    end

    def connect(monitor_endpoint, ip_address)
      @socket = ZMQ::Socket.new(@context, ZMQ::DEALER)
      ipv6 = ip_address.start_with?("[") ? 1 : 0
      OPTIONS.merge(curve_options, ZMQ::IPV6 => ipv6).each do |option, value|
        bytes = value.is_a?(Integer) ? [value].pack("i") : value
        LibZMQ.zmq_setsockopt(@socket.socket, option, bytes, bytes.bytesize)
      end
      LibZMQ.zmq_socket_monitor(@socket.socket, monitor_endpoint, MONITORED_EVENTS)
      @monitor = ZMQ::Socket.new(@context, ZMQ::PAIR)
      @monitor.setsockopt(ZMQ::LINGER, 0)
      @monitor.connect(monitor_endpoint)
      ZMQ::Util.error_check("zmq_connect", @socket.connect("tcp://#{ip_address}"))
    end

    # During key rotation the trust file lists two server keys, which are tried in turn.
    def curve_options
      return {} unless @credentials

      keys = @credentials.current.server_keys
      { ZMQ::CURVE_SERVERKEY => keys[@server_key_index % keys.size],
        ZMQ::CURVE_PUBLICKEY => @credentials.current.public_key,
        ZMQ::CURVE_SECRETKEY => @credentials.current.secret_key }
    end

    def receive_from(socket)
      frames = []
      socket.recv_strings(frames, ZMQ::DONTWAIT)
      frames[0]
    end

    # Returns whether the connection was made or lost.
    def handle_event(event, now, &on_failed_handshake)
      was_ready = ready?
      case event
      when CONNECTED then @phase = :handshaking
      when HANDSHAKE_SUCCEEDED then @phase = :ready
      when CONNECT_RETRIED then handle_disconnect(now) if @phase == :connecting
      else was_ready ? handle_disconnect(now) : handle_failed_handshake(now, &on_failed_handshake)
      end
      was_ready != ready?
    end

    # libzmq reconnects to the same IP address, but a host name may resolve differently now.
    def handle_disconnect(now)
      @failure_reason = UNREACHABLE
      @resolver.ip_literal? ? @phase = :connecting : replace(now)
    end

    def handle_failed_handshake(now)
      @failure_reason = @credentials ? UNTRUSTED_SERVER : NO_CREDENTIALS
      @server_key_index += 1
      replace(now)
      yield if block_given?
    end

    def replace(now)
      close
      @resolver.start_lookup
      @open_at = now + rand(REOPEN_DELAY)
    end
  end
end
