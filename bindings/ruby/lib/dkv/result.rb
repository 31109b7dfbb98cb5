# frozen_string_literal: true

module Dkv
  # The base class of results, which are frozen and have named fields. Unlike a Struct, a result
  # cannot be taken apart by position, so it can gain fields.
  class Result
    # Creates a class of results with these fields. The block may add methods.
    # @api private
    def self.define(*fields, &methods)
      Class.new(self) do
        define_singleton_method(:fields) { fields }
        fields.each_with_index { |name, index| define_method(name) { @values[index] } }
        class_eval(&methods) if methods
      end
    end

    # @api private
    def initialize(*values)
      @values = values
      freeze
    end

    # @return [Hash{Symbol => Object}] the fields by name
    def to_h = self.class.fields.zip(@values).to_h

    def deconstruct_keys(_keys) = to_h
    def ==(other) = other.instance_of?(self.class) && other.to_h == to_h
    alias eql? ==
    def hash = to_h.hash
    def inspect = "#<#{self.class} #{to_h.map { |name, it| "#{name}=#{it.inspect}" }.join(', ')}>"
    alias to_s inspect
  end
end
