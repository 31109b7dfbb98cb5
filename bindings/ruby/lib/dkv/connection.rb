# frozen_string_literal: true

require "ffi-rzmq"
require_relative "route"

module Dkv
  # One node's socket, and the monitor that tells how it fares.
  #
  # Owns the life of a DEALER: opened, shaken hands, lost, and replaced by a new one after a
  # handshake that failed, for libzmq gives some of these up for good and never changes the key of a
  # socket. It knows bytes, not messages. Times are seconds of the monotonic clock.
  class Connection
    # What libzmq's monitor tells. HANDSHAKE_FAILED are three events.
    CONNECTED = 0x0001
    CONNECT_RETRIED = 0x0004
    DISCONNECTED = 0x0200
    HANDSHAKE_SUCCEEDED = 0x1000
    HANDSHAKE_FAILED = 0x0800 | 0x2000 | 0x4000
    WATCHED = CONNECTED | CONNECT_RETRIED | DISCONNECTED | HANDSHAKE_SUCCEEDED | HANDSHAKE_FAILED

    OPTIONS = {
      ZMQ::LINGER => 0, ZMQ::IMMEDIATE => 1, ZMQ::HANDSHAKE_IVL => 2000,
      ZMQ::HEARTBEAT_IVL => 1000, ZMQ::HEARTBEAT_TIMEOUT => 3000, ZMQ::HEARTBEAT_TTL => 3000,
      ZMQ::RECONNECT_IVL => 50, ZMQ::RECONNECT_IVL_MAX => 1000
    }.freeze
    REOPEN = 0.25..0.5 # seconds until the next socket

    attr_reader :address
    attr_accessor :name, :refusal, :presented, :avoid_until

    # `credentials`: a CredentialSource, or nil for a cluster without encryption. `poller`: where
    # the sockets are registered while they are open.
    def initialize(context, poller, address, credentials)
      @context = context
      @poller = poller
      @address = address
      @credentials = credentials
      @phase = :closed # or :connecting, :shaking, :ready
      @route = Route.new(address)
      @trouble = @route.fixed? ? "nothing answers at" : "nobody knows the host of"
      @open_at = @presented = @avoid_until = @key = 0
    end

    def ready? = @phase == :ready

    # Opens the socket if that is due, and reads what the monitor has noticed. Returns whether the
    # connection was made or lost. Yields after a failed handshake.
    def watch(now, &on_failed_handshake)
      changed = false
      open(now) if @phase == :closed && now >= @open_at
      while @phase != :closed && (event = receive_from(@monitor))
        changed |= notice(event.unpack1("S"), now, &on_failed_handshake)
      end
      changed
    end

    def send(frame) = ready? && @socket.send_string(frame, ZMQ::DONTWAIT) != -1

    # The next message, or nil. A node sends one frame; of others the first one counts.
    def receive = @phase == :closed ? nil : receive_from(@socket)

    # The monitor ends first: libzmq's thread waits for ever to tell an event to one that is gone.
    def close
      LibZMQ.zmq_socket_monitor(@socket.socket, nil, 0) if @socket
      [@monitor, @socket].compact.each do |socket|
        @poller.delete(socket)
        socket.close
      end
      @socket = @monitor = nil
      @phase = :closed
    end

    # Why it does not answer, for a person.
    def trouble = "#{ready? ? 'no answer came in time from' : @trouble} #{address}"

    private

    def open(now)
      return if @route.sought?

      @open_at = now + REOPEN.end
      number = @route.number
      return @route.seek unless number

      connect("inproc://dkv-monitor-#{object_id}-#{now}", number)
      [@socket, @monitor].each { |it| @poller.register_readable(it) }
      @phase = :connecting
    rescue ZMQ::ZeroMQError
      close
      @trouble = "no socket can be opened (too many open files?) to"
    end

    def connect(watcher, number)
      @socket = ZMQ::Socket.new(@context, ZMQ::DEALER)
      OPTIONS.merge(curve, ZMQ::IPV6 => number.start_with?("[") ? 1 : 0).each do |option, value|
        bytes = value.is_a?(Integer) ? [value].pack("i") : value
        LibZMQ.zmq_setsockopt(@socket.socket, option, bytes, bytes.bytesize)
      end
      LibZMQ.zmq_socket_monitor(@socket.socket, watcher, WATCHED)
      @monitor = ZMQ::Socket.new(@context, ZMQ::PAIR)
      @monitor.setsockopt(ZMQ::LINGER, 0)
      @monitor.connect(watcher)
      ZMQ::Util.error_check("zmq_connect", @socket.connect("tcp://#{number}"))
    end

    # While the servers' key pair is being replaced, the trust file names two.
    def curve
      return {} unless @credentials

      keys = @credentials.current.server_keys
      { ZMQ::CURVE_SERVERKEY => keys[@key % keys.size],
        ZMQ::CURVE_PUBLICKEY => @credentials.current.public_key,
        ZMQ::CURVE_SECRETKEY => @credentials.current.secret_key }
    end

    def receive_from(socket)
      frames = []
      socket.recv_strings(frames, ZMQ::DONTWAIT)
      frames[0]
    end

    # Returns whether the connection was made or lost.
    def notice(event, now, &on_failed_handshake)
      was_ready = ready?
      case event
      when CONNECTED then @phase = :shaking
      when HANDSHAKE_SUCCEEDED then @phase = :ready
      when CONNECT_RETRIED then lose(now) if @phase == :connecting
      else was_ready ? lose(now) : refuse(now, &on_failed_handshake)
      end
      was_ready != ready?
    end

    # libzmq connects again by itself, but not elsewhere: a host that is known by name may have
    # another address by now.
    def lose(now)
      @trouble = "nothing answers at"
      @route.fixed? ? @phase = :connecting : replace(now)
    end

    def refuse(now)
      @trouble = "the trust file has not the key of"
      @trouble = "there is no node without encryption at" unless @credentials
      @key += 1
      replace(now)
      yield if block_given?
    end

    def replace(now)
      close
      @route.seek
      @open_at = now + rand(REOPEN)
    end
  end
end
