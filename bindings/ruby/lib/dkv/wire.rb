# frozen_string_literal: true

require "msgpack"
require_relative "errors"

module Dkv
  # What a node says of the operations `place`, `place` + 1 and so on of the message `id`. A failure
  # without a place is that of the whole message.
  Reply = Struct.new(:id, :place, :failures, :revision, :results, :lag_ms)

  # Bytes: operations and messages as the protocol wants them, and what a node's frames say.
  module Wire
    PROTOCOL = 2

    module_function

    # An operation, packed. Raises ArgumentError for what no argument can be: a node would refuse
    # the whole message that has it.
    def operation(name, *arguments)
      sound = arguments.all? do |it|
        it.is_a?(String) ? it.valid_encoding? : [nil, true, false].include?(it) || it.is_a?(Integer)
      end
      raise ArgumentError, "#{name} takes bytes, text, integers, true, false and nil" unless sound

      MessagePack.pack([name, *arguments])
    end

    # The first key after all that begin with `prefix`; empty if there is none.
    def after(prefix)
      stem = prefix.b.sub(/\xff+\z/n, "")
      stem.setbyte(-1, stem.getbyte(-1) + 1) unless stem.empty?
      stem
    end

    # The start and the end of a Range of keys, which may lack either.
    def range(keys)
      stop = keys.end && (keys.exclude_end? ? keys.end : "#{keys.end.b}\0")
      raise ArgumentError, "the range #{keys.inspect} ends before the first key" if stop&.empty?

      [keys.begin.to_s.b, stop.to_s.b]
    end

    # A message of packed operations. `header`: id, session, first, lowest, ttl_ms.
    def frame(header, operations)
      packer = MessagePack::Packer.new.write_array_header(header.size + 2)
      [PROTOCOL, *header].each { |it| packer.write(it) }
      [packer.write_array_header(operations.size).to_s, *operations].join
    end

    # Every reply in a node's frame. What has not the shape of a reply is none.
    def replies(frame)
      version, *replies = MessagePack.unpack(frame)
      version == PROTOCOL ? replies.filter_map { |it| reply(*it) } : []
    rescue StandardError
      []
    end

    def reply(id = nil, place = nil, errors = nil, revision = 0, results = nil, lag_ms = nil, *)
      return unless id.is_a?(Integer) && (0..).cover?(place) && results.is_a?(Array)

      failures = (errors || []).map do |error|
        Failure.new(**Failure.members.to_h { |name| [name, error[name.to_s]] })
      end
      Reply.new(id, place, failures, revision, results, lag_ms)
    end

    private_class_method :reply
  end
end
