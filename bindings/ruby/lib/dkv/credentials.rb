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

    # The contents of a file or bundle section, with the name to use in error messages.
    Source = Struct.new(:name, :text)
    private_constant :Source

    # `server_keys` holds the currently valid keys, newest first. `certificate` is the text that is
    # sent to nodes. `endpoints` is empty unless the credentials come from a bundle.
    attr_reader :server_keys, :public_key, :secret_key, :certificate, :endpoints

    # Validates the trust, certificate and key files, each given as a Source.
    def initialize(trust, certificate, key, passphrase, now, endpoints = [])
      authority, @server_keys = Credentials.trust(trust.text, now, trust.name)
      @certificate = certificate.text
      @endpoints = endpoints
      @public_key = Credentials.client_certificate(certificate, authority, now).curve_key
      @secret_key = Credentials.parse_secret_key(key, passphrase)
      return if Sodium.public_key(@secret_key) == @public_key

      reason = "private key does not match the certificate in #{certificate.name}"
      Credentials.reject("#{key.name}: #{reason}")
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
        source =
          text?(bundle) ? Source.new("the bundle text", bundle.b) : read(bundle, secret: true)
        lines = source.text.scan(/^endpoints:(.*)/).flatten
        sections = with_error_context(source.name) do
          certificate, rest = take_block(source.text, "DKV CERTIFICATE")
          key, trust = take_block(rest, "DKV SECRET KEY")
          if lines.size > 1
            reject("multiple `endpoints:` lines; " \
                   "list all endpoints on one line, separated by commas")
          end
          [trust, certificate, key].map { |text| Source.new(source.name, text) }
        end
        new(*sections, passphrase, now, lines.join.tr(",", " ").split)
      end

      # The error has no cause, because Ruby prints causes, and they may quote a secret.
      def reject(message) = raise(Rejected, Failure.of("credentials", message), cause: nil)

      # Parses a trust file. Returns the CA's public key and the servers' CURVE keys.
      def trust(text, now, name = "the trust file")
        with_error_context(name) do
          authority = authority(single_block(text, "DKV AUTHORITY"), now)
          certificates = blocks(text, "DKV CERTIFICATE").map { |it| parse(it, authority) }
          servers = certificates.select { |it| it.role == "server" && it.valid?(now) }
          if servers.empty?
            reject("server certificate is missing, expired or not valid yet; " \
                   "run `dkvctl certs renew server`, then distribute the new trust file or bundle")
          end
          [authority, servers.sort_by { |it| -it.serial }.map(&:curve_key)]
        end
      end

      # Parses the client certificate. The whole text is sent to nodes, so it must contain no other
      # block.
      def client_certificate(source, authority, now)
        text = source.text
        with_error_context(source.name) do
          if text.b.scan("-----BEGIN ")[1]
            reject("expected exactly one DKV CERTIFICATE block and no other blocks")
          end
          certificate = parse(single_block(text, "DKV CERTIFICATE"), authority)
          role = certificate.role
          if %w[node server].include?(role)
            reject("certificate has role #{role}, expected reader, writer or admin")
          end
          check_validity(certificate, now)
          certificate
        end
      end

      # Parses a key file, decrypting it if necessary.
      def parse_secret_key(source, passphrase)
        with_error_context(source.name) do
          kind, ops, memory, salt, key = fields(single_block(source.text, "DKV SECRET KEY"), 6)
          unless kind == "curve"
            reject("wrong type of private key; " \
                   "use the key that was issued with the client certificate")
          end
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
          reject("#{path} contains a private key but is accessible to other users; " \
                 "run `chmod 600 #{path}`")
        end
        Source.new(path, File.binread(path))
      rescue SystemCallError => e
        reject("cannot read #{Redaction.redact(path)}: #{SystemCallError.new(e.errno).message}")
      end

      # Returns the next block with this label, and the remaining text.
      def take_block(text, label)
        _before, block, rest = text.partition(/-----BEGIN #{label}-----.*?-----END #{label}-----/m)
        return ["#{block}\n".b, rest] unless block.empty?

        reject("not a valid bundle (the #{label} block is missing); " \
               "create one with `dkvctl certs client NAME --bundle FILE`")
      end

      def blocks(text, label)
        text.b.scan(/-----BEGIN #{label}-----(.*?)-----END #{label}-----/m).map do |base64,|
          base64.gsub(/\s/, "").unpack1("m0")
        end
      end

      def single_block(text, label)
        blocks = blocks(text, label)
        reject("expected exactly one #{label} block, found #{blocks.size}") unless blocks.one?
        blocks[0]
      end

      # Runs a parser on untrusted input, and converts any error into Rejected naming `subject`.
      def with_error_context(subject)
        yield
      rescue Rejected => e
        reject("#{subject}: #{e.failure.message}")
      rescue StandardError
        reject("#{subject} is corrupt; replace it with a fresh copy")
      end

      def check_validity(certificate, now)
        if now < certificate.not_before
          reject("certificate is not valid before #{format_date(certificate.not_before)}; " \
                 "check the system clock")
        elsif now > certificate.not_after
          reject("certificate expired on #{format_date(certificate.not_after)}; " \
                 "renew it with `dkvctl certs renew NAME` and replace this file")
        end
      end

      def format_date(seconds) = Time.at(seconds).utc.strftime("%F")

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

        reject("certificate is not signed by the trusted CA; " \
               "it belongs to another cluster or has been modified")
      end

      # Returns the CA's public key. The CA block is self-signed.
      def authority(bytes, now)
        key, not_before, not_after = fields(bytes.byteslice(Sodium::SIGNATURE_BYTES..), 4)
        verify_signature(bytes, "dkv authority 1", key)
        return key if (not_before..not_after).cover?(now)

        reject("CA certificate has expired or is not valid yet; check the system clock")
      end

      def parse(bytes, authority)
        body = verify_signature(bytes, "dkv certificate 1", authority)
        certificate = Certificate.new(*fields(body, 7))
        check_format(certificate.curve_key.bytesize == Sodium::KEY_BYTES)
        certificate
      end

      def decrypt_key(ops, memory, salt, ciphertext, passphrase)
        reject("private key is encrypted, but no passphrase was provided") if passphrase.to_s.empty?
        check_format(salt.bytesize == Sodium::SALT_BYTES)
        check_format(ciphertext.bytesize == Sodium::NONCE_BYTES + Sodium::MAC_BYTES + Sodium::KEY_BYTES)
        key = Sodium.derive(passphrase.b, salt, ops, memory)
        reject("not enough memory to decrypt the private key") unless key
        Sodium.open(ciphertext, key) || reject("cannot decrypt the private key: wrong passphrase")
      end
    end
  end
end
