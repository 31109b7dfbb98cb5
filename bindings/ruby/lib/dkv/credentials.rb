# frozen_string_literal: true

require "msgpack"
require_relative "errors"
require_relative "redaction"
require_relative "sodium"

module Dkv
  # Parses and validates certificates, trust files, key files and bundles.
  #
  # Only data signed by the certificate authority (CA) is trusted. Invalid input raises Rejected
  # with code `credentials`. Times are Unix seconds.
  class Credentials
    Certificate = Struct.new(:name, :curve_key, :role, :not_before, :not_after, :serial) do
      def valid?(now) = (not_before..not_after).cover?(now)
    end

    # `server_keys` holds the currently valid keys, newest first. `certificate` is the text that is
    # sent to nodes. `endpoints` is empty unless the credentials come from a bundle.
    attr_reader :server_keys, :public_key, :secret_key, :certificate, :endpoints

    # Validates the contents of the trust, certificate and key files.
    def initialize(trust, certificate, key, passphrase, now, endpoints = [])
      authority, @server_keys = Credentials.trust(trust, now)
      @certificate = certificate
      @endpoints = endpoints
      @public_key = Credentials.client_certificate(certificate, authority, now).curve_key
      @secret_key = Credentials.parse_secret_key(key, passphrase)
      return if Sodium.public_key(@secret_key) == @public_key

      Credentials.reject("The key is not the key of the certificate. Use two that belong together.")
    end

    def inspect = "#<#{self.class}>" # The default implementation would print the secret key.

    class << self
      # Reads credentials from three file paths.
      def files(trust:, certificate:, key:, passphrase: nil, now: Time.now.to_i)
        new(read(trust), read(certificate), read(key, secret: true), passphrase, now)
      end

      # Whether a bundle is given as its text, not as a path.
      def text?(bundle) = bundle.is_a?(String) && bundle.b.include?("-----BEGIN ")

      # Reads credentials from the path or the text of a bundle.
      def bundle(bundle, passphrase: nil, now: Time.now.to_i)
        text = text?(bundle) ? bundle.b : read(bundle, secret: true)
        with_error_context(text?(bundle) ? "The bundle text" : bundle) do
          certificate, rest = take_block(text, "DKV CERTIFICATE")
          key, trust = take_block(rest, "DKV SECRET KEY")
          lines = text.scan(/^endpoints:(.*)/).flatten
          reject("it has more than one line `endpoints:`. Keep one.") if lines.size > 1
          new(trust, certificate, key, passphrase, now, lines.join.tr(",", " ").split)
        end
      end

      # The error has no cause, because Ruby prints causes, and they may quote a secret.
      def reject(message) = raise(Rejected, Failure.of("credentials", message), cause: nil)

      # Parses a trust file. Returns the CA's public key and the servers' CURVE keys.
      def trust(text, now)
        with_error_context("The trust file") do
          authority = authority(single_block(text, "DKV AUTHORITY"), now)
          certificates = blocks(text, "DKV CERTIFICATE").map { |it| parse(it, authority) }
          servers = certificates.select { |it| it.role == "server" && it.valid?(now) }
          reject("it has no server certificate that is valid now.") if servers.empty?
          [authority, servers.sort_by { |it| -it.serial }.map(&:curve_key)]
        end
      end

      # Parses the client certificate. The whole text is sent to nodes, so it must contain no other
      # block.
      def client_certificate(text, authority, now)
        with_error_context("The certificate") do
          reject("it must have exactly one block DKV CERTIFICATE.") if text.b.scan("-----BEGIN ")[1]
          certificate = parse(single_block(text, "DKV CERTIFICATE"), authority)
          role = certificate.role
          reject("it is of a #{role}. Use a client's.") if %w[node server].include?(role)
          reject("it has expired, or this machine's clock is wrong.") unless certificate.valid?(now)
          certificate
        end
      end

      # Parses a key file, decrypting it if necessary.
      def parse_secret_key(text, passphrase)
        with_error_context("The key file") do
          kind, ops, memory, salt, key = fields(single_block(text, "DKV SECRET KEY"), 6)
          reject("it is not a client's key.") unless kind == "curve"
          key = decrypt_key(ops, memory, salt, key, passphrase) unless ops.zero?
          check_format(key.bytesize == Sodium::KEY_BYTES)
          key
        end
      end

      private

      # A root-owned secret may be group-readable, because that is how container orchestrators mount
      # secrets.
      def read(path, secret: false)
        status = File.stat(path)
        if secret && status.mode.anybits?(status.uid.zero? ? 0o037 : 0o077)
          reject("others can read #{path}. Run: chmod 600 #{path}")
        end
        File.binread(path)
      rescue SystemCallError => e
        reject("Cannot read #{Redaction.redact(path)}: #{SystemCallError.new(e.errno).message}.")
      end

      # Returns the next block with this label, and the remaining text.
      def take_block(text, label)
        _before, block, rest = text.partition(/-----BEGIN #{label}-----.*?-----END #{label}-----/m)
        return ["#{block}\n".b, rest] unless block.empty?

        reject("it is damaged, or no bundle: a block #{label} is missing. Copy it again.")
      end

      def blocks(text, label)
        text.b.scan(/-----BEGIN #{label}-----(.*?)-----END #{label}-----/m).map do |base64,|
          base64.gsub(/\s/, "").unpack1("m0")
        end
      end

      def single_block(text, label)
        blocks = blocks(text, label)
        reject("it must have exactly one block #{label}.") unless blocks.one?
        blocks[0]
      end

      # Runs a parser on untrusted input, and converts any error into Rejected naming `subject`.
      def with_error_context(subject)
        yield
      rescue Rejected => e
        reject("#{subject}: #{e.failure.message}")
      rescue StandardError
        reject("#{subject} is damaged. Copy it again from where it was made.")
      end

      def check_format(condition) = condition || raise(ArgumentError)

      # Decodes an array of `size` elements, and returns those after the leading format version.
      def fields(body, size)
        version, *fields = MessagePack.unpack(body)
        check_format(version == 1 && fields.size == size - 1)
        fields
      end

      # Verifies a block's signature with `key`, and returns the signed body.
      def verify_signature(bytes, purpose, key)
        signature, body = bytes.unpack("a#{Sodium::SIGNATURE_BYTES}a*")
        check_format(signature.bytesize == Sodium::SIGNATURE_BYTES)
        check_format(key.bytesize == Sodium::KEY_BYTES)
        return body if Sodium.signed?(signature, "#{purpose}\0".b + body, key)

        reject("a signature does not fit: it is another authority's, or damaged.")
      end

      # Returns the CA's public key. The CA block is self-signed.
      def authority(bytes, now)
        key, not_before, not_after = fields(bytes.byteslice(Sodium::SIGNATURE_BYTES..), 4)
        verify_signature(bytes, "dkv authority 1", key)
        return key if (not_before..not_after).cover?(now)

        reject("its authority is not valid now. Check this machine's clock.")
      end

      def parse(bytes, authority)
        body = verify_signature(bytes, "dkv certificate 1", authority)
        certificate = Certificate.new(*fields(body, 7))
        check_format(certificate.curve_key.bytesize == Sodium::KEY_BYTES)
        certificate
      end

      def decrypt_key(ops, memory, salt, ciphertext, passphrase)
        reject("it is locked. Give its passphrase.") if passphrase.to_s.empty?
        check_format(salt.bytesize == Sodium::SALT_BYTES)
        check_format(ciphertext.bytesize == Sodium::NONCE_BYTES + Sodium::MAC_BYTES + Sodium::KEY_BYTES)
        key = Sodium.derive(passphrase.b, salt, ops, memory)
        reject("not enough memory to unlock it.") unless key
        Sodium.open(ciphertext, key) || reject("the passphrase does not open it.")
      end
    end
  end
end
