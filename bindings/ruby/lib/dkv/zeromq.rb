# frozen_string_literal: true

require "ffi-rzmq"
require_relative "interrupts"

module Dkv
  # The libzmq calls of the I/O thread.
  #
  # ffi-rzmq releases Ruby's interpreter lock in every call, and getting it back takes up to 100 ms
  # for each thread that computes. At dozens of calls for each request, leases would expire. So the
  # functions that never wait are attached here, and keep the lock.
  module ZeroMQ
    extend FFI::Library
    ffi_lib(*LibZMQ.ffi_libraries.map(&:name))

    attach_function :zmq_ctx_new, [], :pointer
    attach_function :zmq_ctx_term, %i[pointer], :int, blocking: true # This one waits.
    attach_function :zmq_socket, %i[pointer int], :pointer
    attach_function :zmq_setsockopt, %i[pointer int buffer_in size_t], :int
    attach_function :zmq_socket_monitor, %i[pointer string int], :int
    attach_function :zmq_connect, %i[pointer string], :int
    attach_function :zmq_close, %i[pointer], :int
    attach_function :zmq_send, %i[pointer buffer_in size_t int], :int
    attach_function :zmq_msg_init, %i[pointer], :int
    attach_function :zmq_msg_recv, %i[pointer pointer int], :int
    attach_function :zmq_msg_data, %i[pointer], :pointer
    attach_function :zmq_msg_more, %i[pointer], :int
    attach_function :zmq_msg_close, %i[pointer], :int

    # Repeats a call that a signal has interrupted, which can happen even if it does not wait.
    def self.uninterrupted
      loop do
        result = yield
        return result unless result == -1 && FFI.errno == Errno::EINTR::Errno
      end
    end

    def self.fail_call(name) = raise(SystemCallError.new(name, FFI.errno))

    # A libzmq context. Its sockets must be closed before it is.
    class Context
      def initialize
        @pointer = ZeroMQ.zmq_ctx_new
        ZeroMQ.fail_call("zmq_ctx_new") if @pointer.null?
      end

      def socket(type) = Socket.new(ZeroMQ.zmq_socket(@pointer, type))
      def close = ZeroMQ.uninterrupted { ZeroMQ.zmq_ctx_term(@pointer) }
    end

    # A socket whose methods never wait. Those that set it up raise SystemCallError.
    class Socket
      # The pointer, under the name that ZMQ::Poller expects. It is nil once the socket is closed.
      attr_reader :socket

      def initialize(pointer)
        ZeroMQ.fail_call("zmq_socket") if pointer.null?
        @socket = pointer
        @message = LibZMQ::Message.new
      end

      def set(option, value)
        bytes = value.is_a?(Integer) ? [value].pack("i") : value
        ZeroMQ.zmq_setsockopt(socket, option, bytes, bytes.bytesize)
      end

      def monitor(endpoint, events) = check(:zmq_socket_monitor, endpoint, events)
      def stop_monitoring = ZeroMQ.zmq_socket_monitor(socket, nil, 0)

      # The endpoint must not need a DNS lookup.
      def connect(endpoint) = check(:zmq_connect, endpoint)

      # Returns whether the frame was queued.
      def write(frame)
        ZeroMQ.uninterrupted { ZeroMQ.zmq_send(socket, frame, frame.bytesize, ZMQ::DONTWAIT) } != -1
      end

      # Returns the first frame of the next message, or nil. Its other frames are dropped.
      def read
        ZeroMQ.zmq_msg_init(@message)
        size = receive_frame
        return if size == -1

        frame = ZeroMQ.zmq_msg_data(@message).read_bytes(size)
        nil while ZeroMQ.zmq_msg_more(@message) == 1 && receive_frame != -1
        frame
      ensure
        ZeroMQ.zmq_msg_close(@message)
      end

      # Ruby's exit can interrupt a connection's cleanup, which is then repeated.
      def close
        Interrupts.deferred do
          ZeroMQ.zmq_close(socket) if socket
          @socket = nil
        end
      end

      private

      def receive_frame
        ZeroMQ.uninterrupted { ZeroMQ.zmq_msg_recv(@message, socket, ZMQ::DONTWAIT) }
      end

      def check(function, *arguments)
        result = ZeroMQ.uninterrupted { ZeroMQ.public_send(function, socket, *arguments) }
        ZeroMQ.fail_call(function.to_s) if result == -1
      end
    end
  end
end
