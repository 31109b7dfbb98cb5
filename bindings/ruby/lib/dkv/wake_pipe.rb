# frozen_string_literal: true

require "ffi"
require "io/nonblock"

module Dkv
  # Ends the I/O thread's poll from another thread.
  #
  # It keeps the interpreter lock, for the reason given in ZeroMQ. IO#write and even
  # IO#read_nonblock would release it.
  class WakePipe
    extend FFI::Library
    ffi_lib FFI::Library::LIBC
    attach_function :read, %i[int buffer_out size_t], :ssize_t

    # The IO to poll.
    attr_reader :reader

    def initialize
      @reader, @writer = IO.pipe
      @reader.nonblock = true
      @buffer = FFI::MemoryPointer.new(64)
    end

    def wake = @writer.write_nonblock("!", exception: false)
    def clear = WakePipe.read(@reader.fileno, @buffer, @buffer.size)
    def close = [@reader, @writer].each(&:close)
  end
  private_constant :WakePipe
end
