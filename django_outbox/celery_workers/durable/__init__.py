"""Offer, receive, claim, run and settle the stored calls of durable tasks."""
