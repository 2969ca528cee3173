"""The study of fine-tuning: when does an exchange pay, and how little is enough?"""
