# frozen_string_literal: true

require "msgpack"
require_relative "errors"

module Dkv
  # The results of consecutive operations of request `id`, starting at operation `index`. A failure
  # without an index applies to the whole request.
  Reply = Struct.new(:id, :index, :failures, :revision, :results, :lag_ms) do
    # Returns whether this is a progress notice, which only says that the request is still pending.
    def notice? = failures.empty? && results.empty?
  end

  # Encodes request frames and decodes reply frames.
  module Wire
    PROTOCOL = 3

    module_function

    # Encodes an operation. Raises ArgumentError for an unsupported argument, because a node would
    # reject the whole batch that contains it.
    def operation(name, *arguments)
      valid = arguments.all? do |it|
        it.is_a?(String) ? it.valid_encoding? : [nil, true, false].include?(it) || it.is_a?(Integer)
      end
      unless valid
        raise ArgumentError, "arguments of `#{name}` must be validly encoded strings, integers, " \
                             "booleans or nil"
      end

      MessagePack.pack([name, *arguments])
    end

    # Returns a key or value as a binary string. The error leaves out the content, which may be a
    # secret.
    def bytes(argument, name)
      binary = argument.b if argument.respond_to?(:b)
      return binary if binary.is_a?(String)

      raise TypeError, "#{name} must be a String, not #{argument.class}"
    end

    # Returns the exclusive upper bound of a prefix, or an empty string if it has none.
    def prefix_end(prefix)
      stem = bytes(prefix, "prefix").sub(/\xff+\z/n, "")
      stem.setbyte(-1, stem.getbyte(-1) + 1) unless stem.empty?
      stem
    end

    # Converts a Range, possibly beginless or endless, to the protocol's [start, end) pair.
    def range(keys)
      raise TypeError, "keys must be a Range, not #{keys.class}" unless keys.respond_to?(:end)

      stop = keys.end && range_end(keys)
      if stop&.empty?
        raise ArgumentError, "invalid key range #{keys.inspect}: the end key must not be empty"
      end

      [range_start(keys), stop.to_s.b]
    end

    def range_start(keys)
      return keys.begin.to_s.b if keys.begin.nil? || keys.begin.is_a?(Symbol)

      bytes(keys.begin, "the start of a key range")
    end

    def range_end(keys)
      return keys.end if keys.exclude_end? && keys.end.is_a?(Symbol)

      last = bytes(keys.end, "the end of a key range")
      keys.exclude_end? ? last : "#{last}\0"
    end

    # Encodes a request frame. `header` holds the request ID, session ID, first sequence number,
    # lowest unacknowledged sequence number and timeout in ms.
    def frame(header, operations)
      packer = MessagePack::Packer.new.write_array_header(header.size + 2)
      [PROTOCOL, *header].each { |it| packer.write(it) }
      [packer.write_array_header(operations.size).to_s, *operations].join
    end

    # Decodes all replies in a frame. Malformed replies are dropped.
    def replies(frame)
      version, *replies = MessagePack.unpack(frame)
      version == PROTOCOL ? replies.filter_map { |it| reply(*it) } : []
    rescue StandardError
      []
    end

    def reply(id = nil, index = nil, errors = nil, revision = 0, results = nil, lag_ms = nil, *)
      return unless id.is_a?(Integer) && (0..).cover?(index) && results.is_a?(Array)

      failures = (errors || []).map do |error|
        Failure.new(**Failure.members.to_h { |name| [name, error[name.to_s]] })
      end
      Reply.new(id, index, failures, revision, results, lag_ms)
    end

    private_class_method :range_start, :range_end, :reply
  end
end
