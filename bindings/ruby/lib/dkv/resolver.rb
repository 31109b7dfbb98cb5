# frozen_string_literal: true

require "ipaddr"
require "resolv"
require "socket"

module Dkv
  # Resolves a host name in a background thread.
  #
  # libzmq would resolve names on its I/O thread, where an unresponsive DNS server would block the
  # traffic to every node. Resolv is used because a hanging system resolver delays process exit by
  # 10 s.
  class Resolver
    PROBE_TIMEOUT = 0.25 # Seconds to wait for one address before trying the next.

    # IP:port in ZeroMQ's format, or nil until it is known. A failed lookup keeps the previous
    # value.
    attr_reader :resolved_address

    def initialize(address)
      @host, _colon, @port = address.rpartition(":")
      @host = @host.delete_prefix("[").delete_suffix("]")
      @resolved_address = address if ip_literal?
      start_lookup
    end

    # Returns whether the host is an IP address, which needs no lookup.
    def ip_literal?
      IPAddr.new(@host)
      true
    rescue IPAddr::Error
      false
    end

    def resolving? = @lookup&.alive? || false

    # Starts a lookup unless one is running.
    def start_lookup
      return if ip_literal? || resolving?

      @lookup = Thread.new { @resolved_address = look_up || @resolved_address }
    end

    private

    # If the host has several addresses, prefers the first that accepts a connection.
    def look_up
      candidates = Resolv.getaddresses(@host)
      found = candidates.find { |it| accepts_connection?(it) } if candidates.size > 1
      found ||= candidates.first
      found && "#{found.include?(":") ? "[#{found}]" : found}:#{@port}"
    rescue StandardError
      nil
    end

    def accepts_connection?(host)
      Socket.tcp(host, Integer(@port), connect_timeout: PROBE_TIMEOUT).close
      true
    rescue SystemCallError
      false
    end
  end
end
